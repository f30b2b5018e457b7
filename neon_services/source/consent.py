"""Judges what a copy of a source would lose or expose, against what the operator has accepted."""

import re
from collections.abc import Collection

from neon_services.protocols.follow import SOURCE_GRANT, Consent, Logins, Survey, name_pattern
from neon_services.source.jobs import refusal_of_jobs


def _some(names: Collection[str], most: int = 20) -> str:
    return ", ".join(sorted(names)[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def unnamed(names: Collection[str], patterns: list[str]) -> list[str]:
    """Return the names that the operator's patterns do not cover."""
    named = re.compile(name_pattern(patterns), re.DOTALL)
    return [name for name in names if not named.fullmatch(name)]


def judge_export(lacking: Collection[str], discarded: list[str]) -> str:
    """Return why an export is refused because its unlogged tables and sequences would be empty, or ""."""
    if not (lost := unnamed(lacking, discarded)):
        return ""
    return (
        f"the export would lack the contents of the unlogged tables and sequences {_some(lost)}, which only a clean stop "
        "stores: suspend the branch's endpoint and export its end, or name each with --discard-unlogged"
    )


def judge_source(
    logins: Logins | None, survey: Survey | None, consent: Consent, *, is_backup: bool = False
) -> tuple[str, list[str]]:
    """Return what a copy of a source would lose without the operator's consent, and the warnings."""
    logins, survey, refusals, warnings = logins or Logins([], [], [], True), survey or Survey(), [], []
    grant = "" if is_backup else f"run `{SOURCE_GRANT}` there, or "
    if logins.undecided and not consent.allow_login:
        refusals.append(
            f"the source's pg_hba.conf has an error or cannot be read, so it is unknown whether {_some(logins.undecided)} "
            f"may log in over the network: {grant}name each role that may with --allow-login"
        )
    elif barred := set(logins.barred) - set(consent.allow_login):
        cause = "does not admit them over the network to all of their databases" if logins.is_read else "cannot be read"
        warnings.append(
            f"these roles lose their passwords, because the source's pg_hba.conf {cause}: {_some(barred)}. "
            "--allow-login keeps a role's password, and a reset through the API gives it a new one"
        )
    if not (logins.is_read or is_backup):
        warnings.append(
            f"the role cannot read the configuration files, so a custom setting may be missed: run `{SOURCE_GRANT}`"
        )
    if lost := unnamed(survey.unlogged, consent.discard_unlogged):
        unknown = ". DATABASE.* is a database to which the role cannot log in" * any(name.endswith(".*") for name in lost)
        refusals.append(
            f"a base backup lacks the contents of the unlogged tables and sequences {_some(lost)}: make them LOGGED at the "
            f"source, or name each with --discard-unlogged{unknown}"
        )
    elif survey.unlogged:
        warnings.append(f"unlogged tables will be empty: {_some(survey.unlogged)}")
    if survey.mismatches:
        cause = f"these collations have other versions in this cluster: {_some(survey.mismatches, 5)}"
        effect = "their indexes are rebuilt"
        effect += "" if is_backup else " at the first start, and queries on those tables wait until then"
        if consent.rebuild_indexes:
            warnings.append(f"{cause}; {effect}")
        else:
            refusals.append(f"{cause}. Queries would miss rows: accept with --rebuild-indexes that {effect}")
    if survey.jobs_elsewhere:
        refusals.append(refusal_of_jobs(survey.jobs_elsewhere))
    if survey.jobs and not consent.start_jobs:
        refusals.append(
            f"the pg_cron jobs {_some(survey.jobs)} would run both here and at the source: set cron.launch_active_jobs = off "
            "there, or accept that with --start-jobs and deactivate them there right after the cutover"
        )
    if survey.mappings and not consent.drop_mapping_options:
        refusals.append(
            f"the role cannot read the options of the user mappings {_some(survey.mappings)}, so their foreign tables would "
            "fail: accept that with --drop-mapping-options, and set the options again after the cutover"
        )
    return "; ".join(refusals), warnings
