"""Ansible computes all variables of a host again for each ``hostvars[host]``, and our filters ask many times for each host."""

import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ansible.vars.hostvars import HostVars


class _Cached(Mapping[str, Any]):
    def __init__(self, hostvars: HostVars) -> None:
        self._hostvars = hostvars
        self._lookup = functools.cache(hostvars.__getitem__)

    def __getitem__(self, host: str) -> Any:
        return self._lookup(host)

    def __contains__(self, host: object) -> bool:
        return host in self._hostvars

    def __iter__(self) -> Iterator[str]:
        return iter(self._hostvars)

    def __len__(self) -> int:
        return len(self._hostvars)


def caching_hostvars(filters: Mapping[str, Callable[..., Any]]) -> dict[str, Callable[..., Any]]:
    """Wrap the filters so that one call looks up each host only once.

    The cache lasts no longer, because the next task may change the host's variables.
    """

    def wrap(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*arguments: Any, **options: Any) -> Any:
            return function(*(_Cached(value) if isinstance(value, HostVars) else value for value in arguments), **options)

        return call

    return {name: wrap(function) for name, function in filters.items()}
