"""Version 1 of the REST API, which exposes the same data as the console pages."""

from __future__ import annotations

from fastapi import APIRouter

from mtaq.console.api import acting, identity, mail, reading, suppressions

router = APIRouter()
router.include_router(reading.router)
router.include_router(acting.mailing)
router.include_router(acting.router)
router.include_router(mail.router)
router.include_router(suppressions.once)
router.include_router(suppressions.router)
router.include_router(identity.router)
