"""The result of a credential check by an authentication backend."""

from __future__ import annotations

import enum


class AuthVerdict(enum.Enum):
    """Whether a username and password are valid.

    Attributes:
        ACCEPTED: The credentials are valid.
        REFUSED: Unknown user, wrong password, or disabled account.
        UNAVAILABLE: The backend failed; this must never grant access.
    """

    ACCEPTED = "accepted"
    REFUSED = "refused"
    UNAVAILABLE = "unavailable"
