"""The control plane as the proxy sees it: where an endpoint runs, waking it, and who may connect.

Invariants: no endpoint is woken before its project's list of allowed addresses is known to have the client's. Any control plane
may be asked, and the next one is when one does not answer.
"""

import asyncio
import contextlib
import json
import logging
import math
import time
import uuid
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import aiohttp
import msgspec

from neon_services.ground.auth import TokenSource
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.net import parse_host_port
from neon_services.proxy import refusals
from neon_services.proxy.limits import is_allowed
from neon_services.proxy.metrics import CONTROL_PLANE_SECONDS
from neon_services.proxy.naming import Target
from neon_services.proxy.shared_answers import SharedAnswers, Unanswered

log = logging.getLogger(__name__)

TOKEN_VARIABLE = "NEON_PROXY_TO_CONTROLPLANE_TOKEN"
CONNECT_TIMEOUT_S = 2.0
#: Longer than nearly every start of a compute. Then another control plane is asked, which joins the start.
ANSWER_TIMEOUT_S = 20.0
#: While an answer is fresh nobody is asked again; while no control plane answers it is used for longer. That
#: must stay below the hour for which a compute host gives a port to no other endpoint, with time left to connect.
FRESH_S, USABLE_S = 10.0, 3300.0
_AGAIN = frozenset({408, 423, 425, 429})
_NEWS_TIMEOUT_S, _NEWS_RETRY_S, _NO_NEWS_S = 1.5, 0.5, 30.0
_MISSES_MAX = 2
_MISSES_OF_READY = 3  # 5.5 s of silence: a floating address that moves ends sessions, which a stall must not
_CUT_OFF_OF_READY = 10  # 5 s, likewise: a busy control plane can miss its quorum for a moment
_CUT_OFF, _SILENT = 2, 3  # ranks: a control plane without a quorum of safekeepers or the newest decisions; one that is silent


class NotNow(NeonError):
    """The control plane says to try again."""


@dataclass(frozen=True, slots=True)
class Compute:
    """The address at which an endpoint accepts connections."""

    host: str
    port: int
    cold_start_info: str = "unknown"
    endpoint: str = ""
    moves: int | None = None  #: see moves.py
    direct_port: int | None = None  #: the port of Postgres itself, if ``port`` is that of its pooler
    keeps_sessions: bool = False

    @property
    def direct(self) -> "Compute":
        """Return the address of the same compute without its pooler."""
        return self if self.direct_port is None else replace(self, port=self.direct_port, direct_port=None)


class _News(msgspec.Struct):
    moves: dict[str, int]
    again_in_s: float
    rank: int = 0  #: the lowest is the best to ask
    objection: str = ""  #: why this proxy cannot serve
    peers: list[str] = []  #: the other proxies, as HOST:PORT
    access: str = ""  #: this value changes whenever the allowed addresses of any project change


class _Fate(msgspec.Struct):
    """The control plane's answer about idle sessions. Without ``ended`` or ``host``, their endpoint is suspended."""

    ended: str = ""
    reason: str = ""
    host: str = ""
    port: int = 0
    moves: int | None = None
    keep_sessions: bool = False

    def of(self, endpoint: str) -> Compute | refusals.Refusal | None:
        if self.ended:
            return refusals.Refusal(self.reason, "other_data" if self.ended == "other_data" else "unavailable")
        return (
            Compute(self.host, self.port, "warm", endpoint, self.moves, keeps_sessions=self.keep_sessions)
            if self.host
            else None
        )


class Upstreams:
    """The addresses of one service on several hosts. Whoever answered last is asked first."""

    def __init__(self, urls: Sequence[str]) -> None:
        self._urls = list(urls)

    def in_order(self) -> list[str]:
        """Return the control planes' URLs in the order in which to try them."""
        return list(self._urls)

    def demote(self, url: str) -> None:
        """Ask this control plane last from now on."""
        self._urls.remove(url)
        self._urls.append(url)

    def failed(self, url: str, error: BaseException) -> None:
        """Log that a control plane did not answer, and ask it last from now on."""
        log.warning("control plane %s does not answer: %s", url, str(error) or type(error).__name__)
        self.demote(url)


class ControlPlane:
    """Neon's API for proxies, with answers that are shared and kept for a while."""

    def __init__(self, session: aiohttp.ClientSession, urls: Sequence[str], token: TokenSource) -> None:
        self._session = session
        self._upstreams = Upstreams(urls)
        self._token = token
        self._computes = SharedAnswers[Target, Compute](self._wake, FRESH_S, USABLE_S)
        self._allowed = SharedAnswers[str, tuple[str, ...]](self._ask_allowed, FRESH_S, USABLE_S)
        self._verifiers = SharedAnswers[tuple[str, str], str](self._ask_verifier, 0, USABLE_S)  # SQL can change them any time
        self._questions: dict[asyncio.Timeout, str] = {}  # under way, with whom they are for
        self._news: dict[str, _News] = {}  # of those that answer
        self._unreachable: set[str] = set()  # those whose machine does not even refuse connections
        self._misses = dict.fromkeys(urls, 0)  # unanswered questions for news in a row
        self._cut_off = dict.fromkeys(urls, 0)  # answers in a row with that rank
        self._has_news = asyncio.Event()
        self._access: dict[str, str] = {}  # of each control plane, as of the last refresh of the allowed addresses
        self._refresh: asyncio.Task[None] | None = None
        self._reacted_at = dict.fromkeys(urls, -math.inf)  # when the last question was sent that it answered or refused
        self._answered_at = -math.inf
        self.own_port = 0  #: the port at which compute agents can check their link to this proxy
        #: With a floating address, what the control planes are to know of it. Its lease also needs frequent answers.
        self.floating_news: Callable[[], dict[str, str]] | None = None

    async def check_address(self, endpoint: str, address: str) -> None:
        """Raise Refusal unless this client address may connect to the endpoint. Also raises Unanswered."""

        async def admits(patterns: tuple[str, ...]) -> bool:
            return is_allowed(address, patterns)  # a client that was added since waits for the new list

        if not is_allowed(address, await self._allowed.get(endpoint, admits)):
            raise refusals.address_not_allowed(address)

    async def wake(self, target: Target) -> Compute:
        """Start the endpoint unless it runs, and return its address. Raises Refusal, NotNow or Unanswered."""
        # A cold start is slow, too, and must be waited for: Postgres listens before it is ready. The question for the
        # allowed addresses starts nothing, so it is slow only when the control plane or its bucket is.
        compute = await self._computes.get(target, lambda _: self._allowed.is_slow(target.endpoint))
        # A compute of the past learns today's passwords only from this question.
        if any(word.startswith(("neon_lsn:", "neon_timestamp:")) for word in target.options.split()):
            self._computes.forget(target, compute)
        return compute

    async def verifier(self, endpoint: str, role: str) -> str:
        """Return a role's password verifier from a running endpoint. Raises Refusal, NotNow or Unanswered.

        An old one lets no wrong client in, because the pooler checks each login again.
        """

        async def is_good_enough(_: str) -> bool:
            return True

        return await self._verifiers.get((endpoint, role), is_good_enough)

    async def find_endpoint(self, project: str, branch: str | None) -> str:
        """Return the endpoint of a branch, or of the default one. Raises Refusal, NotNow or Unanswered.

        The answer is not cached, because the name may belong to another branch at any moment.
        """
        answer = await self._ask("find_endpoint", {"project": project} | ({} if branch is None else {"branch": branch}))
        return str(answer.get("endpoint_id"))

    async def fates(self, origins: Sequence[tuple[str, str]], reached: Set[str]) -> list[Compute | refusals.Refusal | None]:
        """Return for each endpoint and timeline where its sessions can resume now, why they never can, or None.

        Clients have just logged in at the ``reached`` endpoints. This wakes nothing. Raises Refusal, NotNow or Unanswered.
        """
        answer = await self._ask("idle_sessions", {}, {"origins": origins, "reached": sorted(reached)})
        try:
            fates = msgspec.convert(answer.get("fates"), list[_Fate])
            return [fate.of(endpoint) for fate, (endpoint, _) in zip(fates, origins, strict=True)]
        except ValueError as error:
            raise NotNow(f"the control plane's answer is invalid: {error}") from error

    async def follow(self, url: str, hear: Callable[[str, Mapping[str, int]], None]) -> None:
        """Pass on which endpoints one control plane knows to have moved, until cancelled.

        When it falls silent it may be lost with such an endpoint, so its open questions go to one that answers. So do those
        of one that is cut off from the safekeepers or the bucket.
        """
        timeout = aiohttp.ClientTimeout(total=_NEWS_TIMEOUT_S)
        while True:
            news = _News({}, _NEWS_RETRY_S, _SILENT)
            query = {"port": str(self.own_port)} | ({"minority": "true"} if self._is_in_minority() else {})
            query, asked_at = query | (self.floating_news() if self.floating_news else {}), time.monotonic()
            try:
                async with self._session.get(
                    f"{url}/moves", params=query, headers=self._headers(), timeout=timeout, allow_redirects=False
                ) as answer:
                    content = await answer.read()
                # upstream's control plane does not know the question
                news = msgspec.json.decode(content, type=_News) if answer.status == 200 else _News({}, _NO_NEWS_S)
                self._news[url], self._misses[url] = news, 0
                self._has_news.set()
                self._cut_off[url] = self._cut_off[url] + 1 if news.rank >= _CUT_OFF else 0
                self._unreachable.discard(url)
                self._reacted_at[url], self._answered_at = asked_at, max(asked_at, self._answered_at)
            except (aiohttp.ClientError, OSError, ValueError, Unanswered) as error:
                log.debug("control plane %s: %s", url, error)
                self._misses[url] += 1
                if is_refusal(error):
                    self._unreachable.discard(url)
                    self._reacted_at[url] = asked_at
                else:
                    self._unreachable.add(url)
            if any(one.rank < news.rank and not self._misses[other] for other, one in self._news.items()):
                self._give_up_on(url)
            hear(url, news.moves)
            self._follow_access(url, news.access)
            await asyncio.sleep(_NEWS_RETRY_S if self.floating_news else min(max(news.again_in_s, _NEWS_RETRY_S), _NO_NEWS_S))

    def _follow_access(self, url: str, access: str) -> None:
        """Refresh the cached lists of addresses after a change, or a later outage would serve those from before it."""
        if access and access != self._access.get(url) and (self._refresh is None or self._refresh.done()):
            self._access[url] = access
            self._refresh = asyncio.get_running_loop().create_task(self._allowed.refresh_all())

    def peers(self) -> set[str]:
        """Return the URLs of the other proxies.

        The last answer of a control plane that is down still counts, unless another is up.
        """
        current = [news for url, news in self._news.items() if not self._misses[url]]
        return {f"http://{peer}" for news in current or self._news.values() for peer in news.peers}

    async def wait_for_news(self) -> None:
        """Wait until a control plane has answered for the first time, or has had the time to."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._has_news.wait(), 2 * _NEWS_TIMEOUT_S)

    def _is_in_minority(self, misses: int = _MISSES_MAX) -> bool:
        return 2 * sum(self._misses[url] >= misses for url in self._unreachable) > len(self._misses)

    @property
    def is_cut_off(self) -> bool:
        return self._is_in_minority(1)

    def reached_most_at(self) -> float:
        """Return the latest monotonic time by which one control plane had answered and at least half of their hosts had
        reacted.
        """
        times = sorted(self._reacted_at.values())
        return min(times[len(times) // 2], self._answered_at)

    def hears_quorum(self) -> bool:
        """Return whether a control plane with a quorum has answered the last question. Readiness reacts only seconds later."""
        return any(not self._misses[url] and not self._cut_off[url] for url in self._news)

    def why_not_ready(self) -> str:
        """Return why clients should use another proxy, or "" if this one is ready."""
        heard = {url: news for url, news in self._news.items() if self._misses[url] < _MISSES_OF_READY}
        if not heard:
            return "no control plane answers"
        if all(self._cut_off[url] >= _CUT_OFF_OF_READY for url in heard):
            return "no control plane that answers has a quorum of safekeepers and the newest decisions"
        if self._is_in_minority(_MISSES_OF_READY):
            return "most control planes are unreachable, so this host may be cut off"
        return next((news.objection for news in heard.values() if news.objection), "")

    def _give_up_on(self, url: str) -> None:
        self._upstreams.demote(url)
        for deadline, asked in self._questions.items():
            if asked == url and not deadline.expired():
                deadline.reschedule(0)

    def unreachable(self, target: Target, compute: Compute) -> None:
        """Evict the cached address of a compute that does not answer, so that the control plane is asked again."""
        self._computes.forget(target, compute)

    async def stop(self) -> None:
        """End what is under way."""
        if self._refresh is not None:
            self._refresh.cancel()
        await self._computes.stop()
        await self._allowed.stop()
        await self._verifiers.stop()

    async def _wake(self, target: Target) -> Compute:
        query = {
            "endpointish": target.endpoint,
            "session_id": str(uuid.uuid4()),
            "application_name": "proxy",
        }
        if target.pooled:  # not by the suffix, under which an --auth-endpoint may not know the endpoint
            query["pooled"] = "true"
        query |= {"options": target.options} if target.options else {}
        try:
            answer = await self._ask("wake_compute", query | {"others": "true"})
        except NotNow as error:
            if error.code != ErrorCode.HOST_NOT_REACHED or self._is_in_minority():
                raise
            answer = await self._ask("wake_compute", query)  # no control plane reaches its host, so one is to move it
        aux = answer["aux"] if isinstance(answer.get("aux"), dict) else {}
        try:
            host, port = parse_host_port(str(answer.get("address")), what="address")
        except ConfigError as error:
            raise NotNow(f"the control plane's answer is invalid: {error}") from error
        moves, pooler_port = (aux[name] if isinstance(aux.get(name), int) else None for name in ("moves", "pooler_port"))
        start, keeps = str(aux.get("cold_start_info", "unknown")), aux.get("keep_sessions") is True
        compute = Compute(host, port, start, target.endpoint, moves, keeps_sessions=keeps)
        return compute if pooler_port is None else replace(compute, port=pooler_port, direct_port=port)

    async def _ask_verifier(self, key: tuple[str, str]) -> str:
        try:
            return str((await self._ask("get_pooler_verifier", {"endpointish": key[0], "role": key[1]})).get("role_secret"))
        except NotNow as error:  # as while the compute agent restarts
            raise Unanswered(str(error)) from error

    def _headers(self) -> dict[str, str]:
        try:
            token = self._token.read()
        except ConfigError as error:
            raise Unanswered(str(error)) from error
        return {} if token is None else {"Authorization": f"Bearer {token}"}

    async def _ask_allowed(self, endpoint: str) -> tuple[str, ...]:
        # with TLS passed through nobody knows the role yet, and the list is the same for all
        try:
            answer = await self._ask("get_endpoint_access_control", {"endpointish": endpoint, "role": ""})
        except NotNow as error:
            raise Unanswered(str(error)) from error  # the last list is better than none
        patterns = answer.get("allowed_ips") or []
        if not isinstance(patterns, list):
            raise Unanswered("the control plane's answer is invalid: allowed_ips is not a list")
        return tuple(str(pattern) for pattern in patterns)

    async def _ask(self, request: str, query: dict[str, str], body: object = None) -> dict[str, Any]:
        """Send a request to the control planes in turn, and return the first answer. Raises Refusal, NotNow or Unanswered."""
        headers = self._headers()
        timeout = aiohttp.ClientTimeout(total=ANSWER_TIMEOUT_S, sock_connect=CONNECT_TIMEOUT_S)
        send = self._session.get if body is None else partial(self._session.post, json=body)
        refused, codes = "", set()
        for url in self._upstreams.in_order():
            began, deadline = time.monotonic(), asyncio.timeout(None)
            try:
                async with deadline:
                    self._questions[deadline] = url
                    async with send(
                        f"{url}/{request}", params=query, headers=headers, timeout=timeout, allow_redirects=False
                    ) as answer:
                        status, text = answer.status, await answer.text()
            except (aiohttp.ClientError, OSError, TimeoutError, UnicodeDecodeError) as error:
                self._upstreams.failed(url, error)
                continue
            finally:
                self._questions.pop(deadline, None)
            CONTROL_PLANE_SECONDS.labels(request).observe(time.monotonic() - began)
            if status < 500 or status == 501:
                return _judge(request, query.get("endpointish", "several endpoints"), status, text)
            refused = f"status {status}: {text[:200]}"  # another one may be in better health
            codes.add(ErrorCode.HOST_NOT_REACHED if ErrorCode.HOST_NOT_REACHED in text else "")
            self._upstreams.failed(url, NeonError(refused))
        if refused:
            raise NotNow(refused, code=codes.pop() if len(codes) == 1 else "")
        raise Unanswered("no control plane answers")


def is_refusal(error: Exception) -> bool:
    """Return whether a request has failed although the other host is there."""
    return isinstance(getattr(error, "os_error", error), ConnectionError | aiohttp.ServerDisconnectedError)


def _judge(request: str, endpoint: str, status: int, text: str) -> dict[str, Any]:
    try:
        body = json.loads(text)
    except ValueError:
        body = None
    if status == 200 and isinstance(body, dict):
        return body
    message = str(body.get("msg") or "") if isinstance(body, dict) else ""
    log.info("%s for %s: status %d: %s", request, endpoint, status, message or text[:200])
    if status in _AGAIN or status == 200:
        raise NotNow(message or f"status {status}")
    if status in (401, 403):  # ours to mend, not the client's
        log.error("the control plane refuses this proxy's token: status %d: %s", status, message)
    raise refusals.from_control_plane(status, message, str(body.get("code") or "") if isinstance(body, dict) else "")
