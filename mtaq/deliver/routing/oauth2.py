"""OAuth2 access tokens for XOAUTH2: the client credentials and refresh token grants (RFC 6749), or a token file.

Access tokens stay in this process's memory. Error messages never contain a secret, even if the endpoint echoes one.
"""

from __future__ import annotations

import asyncio
import json
import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import quote_plus, urlencode, urlsplit

from mtaq.config.smarthost import OAuth2Login
from mtaq.deliver.routing.credentials import contains_fragment
from mtaq.deliver.routing.refresh_token import RefreshToken
from mtaq.model.errors import MtaqError
from mtaq.model.secret_file import decode_secret
from mtaq.net import http
from mtaq.rules.refresh_tokens import RefreshTokenStore

REQUEST_TIMEOUT_S = 20.0
#: After a failed request, the endpoint is left alone for this long.
RETRY_S = 2.0
#: A token is refreshed this long before it expires, or halfway through a shorter lifetime.
REFRESH_MARGIN_S = 300.0
#: If a new refresh token could not be saved, the next refresh and the next try come this soon.
UNSAVED_REFRESH_S = 60.0
#: Assumed if the response has no usable ``expires_in``.
DEFAULT_LIFETIME_S = 600.0
MAX_RESPONSE_BYTES = 65_536
MAX_ERROR_CHARS = 300

_is_token = re.compile(r"[!-~]{1,16000}").fullmatch


class TokenError(MtaqError):
    """No access token is available.

    Attributes:
        is_rejection: Whether the endpoint rejected the credentials, as opposed to being unavailable.
    """

    def __init__(self, text: str, *, is_rejection: bool = False) -> None:
        super().__init__(text)
        self.is_rejection = is_rejection


class TokenSource:
    """Supplies the access tokens of one login. Concurrent callers share a request.

    Args:
        now: Returns seconds on a monotonic clock.
        on_change: Called with the error when tokens become unavailable, and with ``None`` on recovery.
        store: Shares rotated refresh tokens; without it, they are kept only in memory.
        on_unsaved: Called with the reason when *store* fails to save one.
    """

    def __init__(
        self,
        oauth2_login: OAuth2Login,
        *,
        now: Callable[[], float],
        on_change: Callable[[TokenError | None], None],
        store: RefreshTokenStore | None = None,
        on_unsaved: Callable[[str], None] = lambda reason: None,
    ) -> None:
        self._oauth2_login = oauth2_login
        self._now = now
        self._on_change = on_change
        self._lock = asyncio.Lock()
        self._refresh_token = RefreshToken(oauth2_login, store, on_unsaved)
        self._uses_basic_auth = False
        self._token = ""
        self._refresh_at = self._expires_at = self._retry_at = -math.inf
        self._error: TokenError | None = None

    async def get(self, *, rejected: str | None = None) -> str:
        """Return an access token. While the endpoint is down, the last token is used until it expires.

        Args:
            rejected: A token that the smarthost rejected, and that must be refreshed.

        Raises:
            TokenError: There is no valid token.
        """
        if rejected == self._token:
            self._refresh_at = self._expires_at = -math.inf
        if self._lock.locked() and self._now() < self._expires_at:
            return self._token
        async with self._lock:
            if self._now() >= max(self._refresh_at, self._retry_at):
                await self._refresh()
            if self._error is not None and self._now() >= self._expires_at:
                raise TokenError(str(self._error), is_rejection=self._error.is_rejection)
            return self._token

    async def _refresh(self) -> None:
        started_at, previous_error, path = self._now(), self._error, self._oauth2_login.token_file
        try:
            if path is None:
                async with self._refresh_token.lease():
                    self._token, lifetime_s = await self._request_token()
            else:  # reread it for every connection, since its token's lifetime is unknown
                self._token, lifetime_s = await asyncio.to_thread(_read_token_file, path), 0.0
        except TokenError as error:
            self._error = error
            if path is None:
                self._retry_at = self._now() + RETRY_S
            if error.is_rejection:
                self._refresh_token.handle_rejection()
        else:
            self._error = None
            self._expires_at = started_at + lifetime_s
            self._refresh_at = self._expires_at - min(REFRESH_MARGIN_S, lifetime_s / 2)
            if self._refresh_token.is_unsaved:
                self._refresh_at = min(self._refresh_at, started_at + UNSAVED_REFRESH_S)
        if (self._error is None) != (previous_error is None):
            self._on_change(self._error)

    async def _request_token(self) -> tuple[str, float]:
        """Return a new token and its lifetime in seconds."""
        response = await self._post(uses_basic_auth=self._uses_basic_auth)
        if self._oauth2_login.client_secret is not None and _is_client_rejected(response):
            # RFC 6749 §2.3.1: an endpoint must support Basic, but most providers document the form parameters.
            other_response = await self._post(uses_basic_auth=not self._uses_basic_auth)
            if other_response.status == 200 or _parse_json_object(other_response.body).get("error") == "invalid_grant":
                response, self._uses_basic_auth = other_response, not self._uses_basic_auth
        document = _parse_json_object(response.body)
        token = document.get("access_token")
        if response.status != 200:
            details = (str(document[name]) for name in ("error", "error_description") if name in document)
            reason = ": ".join((f"HTTP {response.status}", *details))
            raise self._build_error(reason, is_rejection=response.status in (400, 401, 403) and "error" in document)
        if not isinstance(token, str) or not _is_token(token):
            raise self._build_error("the response has no valid access_token")
        new_refresh_token = document.get("refresh_token")
        if isinstance(new_refresh_token, str) and _is_token(new_refresh_token):
            self._refresh_token.replace(new_refresh_token)
        return token, _parse_lifetime_s(document.get("expires_in"))

    async def _post(self, *, uses_basic_auth: bool) -> http.HttpResponse:
        login, refresh_token = self._oauth2_login, self._refresh_token.value
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Accept": "application/json"}
        form = {
            "grant_type": "client_credentials" if refresh_token is None else "refresh_token",
            "refresh_token": refresh_token,
            "scope": login.scope,
        }
        if uses_basic_auth:
            headers["Authorization"] = _build_basic_auth_header(login)
        else:
            form |= {"client_id": login.client_id, "client_secret": login.client_secret}
        try:
            return await http.request(
                "POST",
                login.token_url,
                headers=headers,
                body=urlencode({name: value for name, value in form.items() if value is not None}).encode(),
                timeout_s=REQUEST_TIMEOUT_S,
                max_response_bytes=MAX_RESPONSE_BYTES,
                proxy=http.find_proxy(login.token_url),
            )
        except http.BadResponse:  # its text can quote the response
            raise self._build_error("the response is not valid HTTP, or is too large") from None
        except OSError as error:
            raise self._build_error(str(error) or "timed out") from None

    def _build_error(self, reason: str, *, is_rejection: bool = False) -> TokenError:
        login = self._oauth2_login
        basic_credentials = login.client_secret and _build_basic_auth_header(login).removeprefix("Basic ")
        secrets = list(filter(None, (login.client_secret, basic_credentials, self._refresh_token.value, self._token)))
        words = "".join(char if char.isprintable() else " " for char in reason[:MAX_ERROR_CHARS]).split()
        text = " ".join(
            "***"
            if any(contains_fragment(word, form) for secret in secrets for form in _list_encoded_variants(secret))
            else word
            for word in words
        )
        host = urlsplit(self._oauth2_login.token_url).hostname
        return TokenError(f"cannot get an OAuth2 token from {host}: {text}", is_rejection=is_rejection)


def _build_basic_auth_header(login: OAuth2Login) -> str:
    return http.basic_auth_header(quote_plus(login.client_id), quote_plus(login.client_secret or ""))


def _is_client_rejected(response: http.HttpResponse) -> bool:
    error = _parse_json_object(response.body).get("error")
    return error == "invalid_client" or (response.status == 401 and error != "invalid_grant")


def _list_encoded_variants(secret: str) -> set[str]:
    """Return the encodings of *secret* that could appear as part of a word in the token endpoint's response."""
    return {*secret.split(), quote_plus(secret)}


def _read_token_file(path: str) -> str:
    """Read a plain-text token, or JSON as written by MSAL (``access_token``) or google-auth (``token``)."""
    try:
        with Path(path).open("rb") as file:
            content = decode_secret(file.read(MAX_RESPONSE_BYTES))
    except OSError as error:
        raise TokenError(f"cannot read the OAuth2 token file {path}: {error.strerror}") from None
    except ValueError:
        content = ""
    document = _parse_json_object(content)
    is_json = content.startswith("{")
    token = document.get("access_token") or document.get("token") if is_json else content
    if not isinstance(token, str) or not _is_token(token):
        raise TokenError(
            f"the OAuth2 token file {path} has no valid token; expected a plain-text token or JSON with access_token"
        )
    return token


def _parse_json_object(content: bytes | str) -> dict[str, Any]:
    try:
        document = json.loads(content)
    except (ValueError, RecursionError):
        return {}
    return document if isinstance(document, dict) else {}


def _parse_lifetime_s(value: Any) -> float:
    try:
        lifetime_s = float(value)  # some endpoints send a string
    except (TypeError, ValueError, OverflowError):
        return DEFAULT_LIFETIME_S
    return lifetime_s if 0 <= lifetime_s < math.inf else DEFAULT_LIFETIME_S
