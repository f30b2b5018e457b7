"""The cluster as Neon's clients see it: one organization, whose members are the users who have signed in."""

import time
from typing import Annotated, Literal, NotRequired, TypedDict

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.authorization import CALLER, STATE, require_delegation
from neon_services.control_plane.api.middleware import format_time, page_query, query_number, read_body
from neon_services.control_plane.api.paging import page_of
from neon_services.control_plane.api.responses import ORGANIZATION
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.model import Refused, State
from neon_services.control_plane.state.people import User
from neon_services.control_plane.state.rights import Caller, covers
from neon_services.control_plane.state.users import remove_user
from neon_services.ground.openapi import route
from neon_services.ground.validation import about

#: Stands for the person behind a key that belongs to nobody. Clients want a UUID.
OPERATOR, OPERATOR_ID = "operator", "00000000-0000-4000-8000-000000000001"
_CREATED_AT = "2026-01-01T00:00:00Z"
_PAGE = 500


class Organization(TypedDict):
    id: str
    name: Annotated[str, about("The DNS zone of the cluster.")]
    handle: resources.Placeholder
    plan: resources.Placeholder
    managed_by: resources.Placeholder
    created_at: Annotated[resources.Time, about("A placeholder.")]
    updated_at: Annotated[resources.Time, about("A placeholder.")]


class Organizations(TypedDict):
    organizations: list[Organization]


class Member(TypedDict):
    id: str
    user_id: Annotated[str, about("The same as id.")]
    org_id: str
    role: Annotated[Literal["admin", "member"], about("An admin administers the cluster, and owns every project.")]
    admin_by_group: Annotated[bool, about("A group of the provider makes the user an admin, which PATCH cannot change.")]
    joined_at: resources.Time


class MemberUser(TypedDict):
    email: Annotated[str, about("From the provider, for display only. A placeholder if it has sent none.")]
    name: str
    groups: Annotated[list[str], about("At the last sign-in.")]
    signed_in_at: resources.Time


class MemberEntry(TypedDict):
    member: Member
    user: MemberUser


class MemberPagination(TypedDict):
    next: NotRequired[Annotated[str, about("The cursor of the next page. Absent on the last one.")]]


class Members(TypedDict):
    members: list[MemberEntry]
    pagination: MemberPagination


class MemberBody(msgspec.Struct):
    """The new role of a member of the organization."""

    role: Literal["admin", "member"]


def check_organization(request: web.Request) -> None:
    """Raise Refused if the path names another organization than the cluster's only one."""
    if (name := request.match_info.get("org", ORGANIZATION)) != ORGANIZATION:
        raise Refused(404, f"organization {name} does not exist: this cluster's only one is {ORGANIZATION}")


def email_of(user_id: str, user: User) -> str:
    """Return the user's email address or a placeholder, because typed clients refuse a user without one."""
    return user.email or f"{user_id}@example.org"


def find_user(state: State, user_id: str) -> User:
    """Return the user with this ID. Raises Refused if there is none."""
    if user_id not in state.users:
        raise Refused(404, f"user {user_id} does not exist: a user must sign in once, and is then listed among the members")
    return state.users[user_id]


class OrganizationHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        member = "/organizations/{org}/members/{member}"
        return [
            web.get("/users/me/organizations", self.list_organizations),
            web.get("/organizations/{org}", self.get),
            web.get("/organizations/{org}/members", self.list_members),
            web.get(member, self.get_member),
            web.patch(member, self.update_member),
            web.delete(member, self.remove_member),
        ]

    def _describe(self) -> Organization:
        return {
            "id": ORGANIZATION,
            "name": self._services.front.zone,
            "handle": ORGANIZATION,
            "plan": "self-hosted",
            "managed_by": "console",
            "created_at": _CREATED_AT,
            "updated_at": _CREATED_AT,
        }

    @route(role="member")
    async def list_organizations(self, _: web.Request) -> Organizations:
        """List the one organization."""
        return {"organizations": [self._describe()]}

    @route(role="member")
    async def get(self, request: web.Request) -> Organization:
        """Get the organization."""
        check_organization(request)
        return self._describe()

    @route(role="member", query=page_query(_PAGE, _PAGE), errors=[422])
    async def list_members(self, request: web.Request) -> Members:
        """List the users, newest first. Admins and signed-in owners see all, others only themselves."""
        users = _visible(request)
        limit = query_number(request, "limit", _PAGE, _PAGE)
        page = page_of({i: user.created_at for i, user in users.items()}, request.query.get("cursor"), limit)
        members: list[MemberEntry] = [{"member": _member(i, users[i]), "user": _user(i, users[i])} for i in page.ids]
        return {"members": members, "pagination": {} if page.is_last else {"next": page.cursor}}

    @route(role="member")
    async def get_member(self, request: web.Request) -> Member:
        """Get a user."""
        user_id = request.match_info["member"]
        return _member(user_id, find_user(State(users=_visible(request)), user_id))

    @route(role="admin", body=MemberBody)
    async def update_member(self, request: web.Request) -> Member:
        """Make a user an admin, or take that back."""
        check_organization(request)
        require_delegation(request, "grant roles")
        user_id, role = request.match_info["member"], (await read_body(request, MemberBody)).role

        def update(state: State) -> Member:
            user = find_user(state, user_id)
            user.is_admin = role == "admin"
            return _member(user_id, user)

        return await self._services.log.decide(f"user {user_id} is {role}", update)

    @route(role="admin")
    async def remove_member(self, request: web.Request) -> resources.Empty:
        """Remove a user with all roles, sessions, personal keys and database logins."""
        check_organization(request)
        user_id = request.match_info["member"]

        def remove(state: State) -> None:
            find_user(state, user_id)
            remove_user(state, user_id)

        await self._services.log.decide(f"remove user {user_id}", remove)
        return {}


def _visible(request: web.Request) -> dict[str, User]:
    check_organization(request)
    caller, state = request[CALLER], request[STATE]
    # An owner needs the list to grant roles.
    if caller.is_admin or (caller.may_delegate and any(covers(caller.level_in(i, p), "owner") for i, p in state.peek())):
        return state.users
    return {caller.user_id: caller.user} if caller.user else {}


def _member(user_id: str, user: User) -> Member:
    now = time.time()
    return {
        "id": user_id,
        "user_id": user_id,
        "org_id": ORGANIZATION,
        "role": "admin" if Caller(user_id, None, user, now).is_admin else "member",
        "admin_by_group": user.in_admin_group and user.groups_until > now,
        "joined_at": format_time(user.created_at),
    }


def _user(user_id: str, user: User) -> MemberUser:
    signed_in_at = format_time(user.signed_in_at)
    return {"email": email_of(user_id, user), "name": user.name, "groups": user.groups, "signed_in_at": signed_in_at}
