"""The DMARC DNS Tree Walk, which finds a domain's policy record and Organizational Domain (RFC 9989 §4.10).

Consecutive walks for one message share a ``DmarcTree``, so that no name is queried twice. All parent domains are
queried concurrently: a walk takes one round trip instead of eight, at the cost of a few unnecessary queries.
"""

from __future__ import annotations

from collections.abc import Sequence

from mtaq.model.dns import DnsAnswer, DnsQuery, DnsStatus
from mtaq.protocols.mailauth.dmarc_record import DmarcRecord, parse_records
from mtaq.protocols.mailauth.lookup import DnsSteps

#: A walk makes at most eight queries, however many labels the domain has (RFC 9989 §4.10).
MAX_PARENT_LABELS = 7
#: RFC 1035 §2.3.4, in text form without the trailing dot.
MAX_NAME_LENGTH = 253


class DmarcLookupError(Exception):
    """A required DNS lookup failed."""


def list_tree_walk_names(domain: str) -> list[str]:
    """Return the names in a tree walk from *domain*, in order of precedence (RFC 9989 §4.10)."""
    labels = domain.split(".")
    parent_labels = labels[-min(len(labels) - 1, MAX_PARENT_LABELS) :] if len(labels) > 1 else []
    return [domain, *(".".join(parent_labels[start:]) for start in range(len(parent_labels)))]


class DmarcTree:
    """Performs tree walks and caches their records."""

    def __init__(self) -> None:
        self._records: dict[str, DmarcRecord | DmarcLookupError | None] = {}

    @classmethod
    def merge(cls, trees: Sequence[DmarcTree]) -> DmarcTree:
        """Return a tree with the cached records of all *trees*."""
        tree = cls()
        for other_tree in trees:
            for name, record in other_tree._records.items():
                if isinstance(tree._records.get(name), DmarcLookupError) or name not in tree._records:
                    tree._records[name] = record
        return tree

    def policy_record(self, author: str) -> DnsSteps[tuple[str, DmarcRecord] | None]:
        """Return the domain and record whose policy applies to mail from *author* (RFC 9989 §4.10.1).

        Raises:
            DmarcLookupError: A lookup that could affect the result failed.
        """
        # Fetch the whole walk even if the author has a record, since alignment needs the Organizational Domain.
        yield from self._fetch_records(list_tree_walk_names(author))
        if (author_record := self._get_record(author)) is not None:
            return author, author_record
        records = self._walk(author)
        if not records:
            return None
        name, record = records[-1]
        if record.psd == "y":  # the Organizational Domain's own record takes precedence
            organizational_domain = _get_next_subdomain(name, author)
            return next((item for item in records if item[0] == organizational_domain), (name, record))
        return name, record

    def exists(self, domain: str) -> DnsSteps[bool]:
        """Return whether *domain* exists (RFC 9989 §3.2.13).

        The query is for CNAME, because a dangling alias exists even though its target does not.

        Raises:
            DmarcLookupError: The lookup failed.
        """
        (answer,) = yield [DnsQuery(domain, "CNAME")]
        if answer.status is DnsStatus.FAILED:
            raise DmarcLookupError(f"{domain}: {answer.reason}")
        return answer.status is not DnsStatus.NO_NAME

    def check_alignment(self, author: str, identifiers: Sequence[str], *, strict: bool) -> DnsSteps[bool | None]:
        """Return whether one of *identifiers* is aligned with *author* (RFC 9989 §4.10.2); ``None`` when DNS failed."""
        if author in identifiers:
            return True
        related_names = [name for name in identifiers if _get_last_label(name) == _get_last_label(author)]
        if strict or not related_names:
            return False
        yield from self._fetch_records(list_tree_walk_names(author))
        try:
            organizational_domain = self._find_organizational_domain(author)
        except DmarcLookupError:
            return None
        related_names = [name for name in related_names if f".{name}".endswith(f".{organizational_domain}")]
        yield from self._fetch_records([name for start in related_names for name in list_tree_walk_names(start)])
        results = [self._has_organizational_domain(name, organizational_domain) for name in related_names]
        return True if True in results else None if None in results else False

    def _has_organizational_domain(self, name: str, organizational_domain: str) -> bool | None:
        try:
            return self._find_organizational_domain(name) == organizational_domain
        except DmarcLookupError:
            return None

    def _find_organizational_domain(self, domain: str) -> str:
        records = self._walk(domain)
        if not records:
            return domain
        name, record = records[-1]
        return _get_next_subdomain(name, domain) if record.psd == "y" and name != domain else name

    def _walk(self, domain: str) -> list[tuple[str, DmarcRecord]]:
        """Return the DMARC records of *domain* and its parent domains, most specific first.

        The walk ends at the first record with ``psd=y`` or ``psd=n``.
        """
        records = []
        for name in list_tree_walk_names(domain):
            if (record := self._get_record(name)) is not None:
                records.append((name, record))
                if record.psd != "u":
                    break
        return records

    def _get_record(self, name: str) -> DmarcRecord | None:
        record = self._records[name]
        if isinstance(record, DmarcLookupError):
            raise record
        return record

    def _fetch_records(self, names: Sequence[str]) -> DnsSteps[None]:
        missing_names = [name for name in dict.fromkeys(names) if name not in self._records]
        self._records.update(dict.fromkeys(missing_names))
        # Longer names cannot exist.
        queryable_names = [name for name in missing_names if len(name) <= MAX_NAME_LENGTH - len("_dmarc.")]
        if queryable_names:
            answers = yield [DnsQuery(f"_dmarc.{name}", "TXT") for name in queryable_names]
            self._records.update(zip(queryable_names, map(_parse_answer, queryable_names, answers), strict=True))


def _parse_answer(name: str, answer: DnsAnswer) -> DmarcRecord | DmarcLookupError | None:
    if answer.status is DnsStatus.FAILED:
        return DmarcLookupError(f"_dmarc.{name}: {answer.reason}")
    return parse_records(answer.records)


def _get_next_subdomain(suffix: str, domain: str) -> str:
    """Return the ancestor of *domain* that is one label longer than *suffix*."""
    return ".".join(domain.split(".")[-(suffix.count(".") + 2) :])


def _get_last_label(name: str) -> str:
    return name.rpartition(".")[2]
