"""Version 1 of the REST API, which exposes the same data as the console pages."""

from __future__ import annotations

from fastapi import APIRouter, Depends

from mtaq.console.api import actions, content, identity, mail, queries, suppressions
from mtaq.console.api.validation import validate_request

router = APIRouter(dependencies=[Depends(validate_request)])
router.include_router(queries.router)
router.include_router(actions.inject_router)
router.include_router(actions.router)
router.include_router(mail.router)
router.include_router(content.router)
router.include_router(suppressions.idempotent_router)
router.include_router(suppressions.router)
router.include_router(identity.router)
