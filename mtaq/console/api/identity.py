"""API routes for DKIM keys, certificates, source IPs and SMTP clients."""

from __future__ import annotations

from fastapi import APIRouter

from mtaq.console.api.queries import ConsoleDep
from mtaq.console.schemas.clients import ClientList
from mtaq.console.schemas.identity import AddressList, SigningStatus

router = APIRouter()


@router.get("/signing")
async def signing(console: ConsoleDep) -> SigningStatus:
    """List DKIM keys with the status of their DNS records, and TLS certificates."""
    return await console.identity.signing()


@router.get("/addresses")
async def addresses(console: ConsoleDep) -> AddressList:
    """List source IPs with their reverse DNS status, delivery rates and warm-ups."""
    return console.identity.addresses()


@router.get("/clients")
async def clients(console: ConsoleDep) -> ClientList:
    """List connected SMTP clients and those rejected in the last hour."""
    return await console.clients()
