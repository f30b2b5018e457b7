"""The part of the state that says which outside Postgres a project follows, and how far that has got."""

import msgspec

from neon_services.protocols.follow import Consent, Exclusions, History, Login, Logins, Survey


class FreshCopy(msgspec.Struct, omit_defaults=True):
    """The replacement of a logical follower's outdated copy (fresh_copies.py)."""

    reason: str
    roles: dict[str, str] = {}  # the source's that the outdated copy has, by their OID there
    branch: str = ""  # the temporary one that makes the copy
    is_unverified: bool = False  # the following branch has no verified state to serve meanwhile


class Follow(msgspec.Struct, omit_defaults=True):
    """The outside Postgres that a branch follows (reconcile/following.py)."""

    branch: str
    timeline: str
    login: Login  # its password is sealed
    slot: str
    compute_host: str  # of the job
    owner: str  # the role whose password the API knows
    database: str  # of the connection string
    is_logical: bool = False
    system_id: str = ""
    subscriber_id: int = 0
    max_rate_mb: int = 0
    start_lsn: int = 0
    history: History = []
    copied_at: float = 0  # from then on the branch can be read
    stopped: str = ""  # why it cannot go on
    attempt: int = 0  # counts the requests to try again
    ended_at: float = 0  # by a cutover
    is_released: bool = False  # the source has dropped the slot
    exclusions: Exclusions | None = None
    settings: dict[str, str] | None = None  # the source's latest
    taken_settings: dict[str, str] | None = None  # those that the project has got last; None: its endpoint defaults
    logins: Logins | None = None  # the latest of a physical source, as is the survey
    survey: Survey | None = None
    consent: Consent | None = None  # None: an earlier release has begun to follow, and asked for none
    fresh_copy: FreshCopy | None = None

    @property
    def subscriber(self) -> str:
        """Return the branch whose primary runs a logical follower, or "" while there is none."""
        return self.branch if self.fresh_copy is None else self.fresh_copy.branch

    def password_holders(self) -> set[str] | None:
        """Return the roles that keep the source's passwords.

        None means all, so that an upgrade locks no role out on a guess.
        """
        if self.logins is None or not (self.logins.is_read or self.consent is not None):
            return None
        return {*self.logins.admitted, *(self.consent.allow_login if self.consent else ())}
