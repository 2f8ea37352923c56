"""API routes for DKIM keys, certificates, source IPs and SMTP clients."""

from __future__ import annotations

from fastapi import APIRouter

from mtaq.console.answers.clients import ClientList
from mtaq.console.answers.identity import AddressList, SigningAnswer
from mtaq.console.api.reading import Asked

router = APIRouter()


@router.get("/signing")
async def signing(console: Asked) -> SigningAnswer:
    """List DKIM keys with the status of their DNS records, and TLS certificates."""
    return await console.identity.signing()


@router.get("/addresses")
async def addresses(console: Asked) -> AddressList:
    """List source IPs with their reverse DNS status, delivery rates and warm-ups."""
    return console.identity.addresses()


@router.get("/clients")
async def clients(console: Asked) -> ClientList:
    """List connected SMTP clients and those rejected in the last hour."""
    return await console.clients()
