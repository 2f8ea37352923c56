"""Display names for sites: the provider's name or the abbreviated MX hosts."""

from __future__ import annotations

from collections.abc import Sequence

_PROVIDERS = {
    "google.com": "Google",
    "googlemail.com": "Google",
    "protection.outlook.com": "Outlook",
    "outlook.com": "Outlook",
    "mx.microsoft": "Outlook",
    "yahoodns.net": "Yahoo",
    "icloud.com": "iCloud",
    "gmx.net": "GMX",
    "web.de": "WEB.DE",
    "t-online.de": "Telekom",
    "orange.fr": "Orange",
    "free.fr": "Free",
    "laposte.net": "La Poste",
    "libero.it": "Libero",
    "mail.ru": "Mail.ru",
    "yandex.ru": "Yandex",
    "yandex.net": "Yandex",
    "qq.com": "QQ",
    "163.com": "NetEase",
    "protonmail.ch": "Proton",
    "messagingengine.com": "Fastmail",
    "zoho.com": "Zoho",
    "zoho.eu": "Zoho",
    "mimecast.com": "Mimecast",
    "pphosted.com": "Proofpoint",
    "iphmx.com": "Cisco",
    "comcast.net": "Comcast",
    "ovh.net": "OVH",
    "ionos.com": "IONOS",
    "kundenserver.de": "IONOS",
}
"""Provider names by MX hostname suffix."""


def provider_name(site: str) -> str:
    """Return the name of the provider that runs *site*, or an empty string if unknown."""
    providers = {_find_host_provider(host) for host in _list_site_hosts(site)}
    return providers.pop() if len(providers) == 1 else ""


def _find_host_provider(host: str) -> str:
    labels = host.split(".")
    suffixes = (".".join(labels[start:]) for start in range(len(labels)))
    return next((_PROVIDERS[suffix] for suffix in suffixes if suffix in _PROVIDERS), "")


def abbreviate_hosts(site: str) -> str:
    """Return the site's only MX host, or a wildcard for the common suffix of its hosts."""
    hosts = _list_site_hosts(site)
    if len(hosts) == 1:
        return hosts[0]
    common_labels = _find_common_suffix([host.split(".")[::-1] for host in hosts])
    return (
        f"*.{'.'.join(reversed(common_labels))}" if len(common_labels) > 1 else f"{hosts[0]} and {len(hosts) - 1} more"
    )


def _find_common_suffix(names: Sequence[Sequence[str]]) -> list[str]:
    suffix = []
    for labels in zip(*names, strict=False):
        if len(set(labels)) > 1:
            break
        suffix.append(labels[0])
    return suffix


def _list_site_hosts(site: str) -> list[str]:
    return [host.partition(":")[0] for host in site.split(",")]


def display_name(site: str) -> str:
    """Return the provider's name, falling back to the abbreviated MX hosts."""
    return provider_name(site) or abbreviate_hosts(site).removeprefix("@")
