"""Writes the instructions for someone who has only the backup: a note for the branch, and a restore script for each chain."""

import json

from neon_services.admin.backup.catalog import Catalog, Chain, format_time
from neon_services.ground.lsn import format_lsn
from neon_services.ground.postgres_majors import postgres_major

README, SCRIPT = "README.txt", "restore.sh"

_README = """\
Backup of the Postgres cluster of project {project}, branch {branch}

Stock PostgreSQL restores it to any time that it covers. You need the same major version and processor
architecture, and the locales and extensions that the databases use.

1. Choose a directory below: the last one that begins before the time that you want.

{chains}

2. Copy that directory, CHAIN, to the server, and run its script as the user who will run Postgres.
   Without the time it restores to the end of the backup.

     sudo mkdir /srv/restore
     sudo cp -r CHAIN /srv/restore/chain
     sudo chown -R postgres: /srv/restore
     sudo -u postgres bash /srv/restore/chain/restore.sh /srv/restore/data 2030-01-31T15:00:00Z

   The script is short. It unpacks a file of base/ with tar, and has Postgres replay wal/ with a restore_command.
   Put PGBIN=DIRECTORY before the word bash if pg_ctl is not where Debian has it. If the files end in .age, install age,
   and put KEY=FILE there, with the secret key. After a failure, remove /srv/restore/data and run the script again.

3. Start the server. The user who ran the script logs in as the superuser cloud_admin; other roles need their passwords.
   In the backup of a branch that follows another server, the file neon.superuser names the superuser.

     sudo -u postgres /usr/lib/postgresql/{major}/bin/pg_ctl -D /srv/restore/data -o "-p 5433 -k /tmp" -l /srv/restore/log start
     sudo -u postgres psql -h /tmp -p 5433 -U cloud_admin -l

Unlogged tables are empty. Replication slots are not in the backup.
postgresql.conf has the endpoint's settings that change answers, such as search_path, and no others.
Set shared_preload_libraries for extensions that need it, such as pg_stat_statements.
postgresql.auto.conf.exported has what ALTER SYSTEM had set when the base backup was taken.
Subscriptions do not run until you remove max_logical_replication_workers from postgresql.conf.
"""

_SCRIPT = r"""#!/bin/bash
# Restores this backup with stock PostgreSQL {major}; see ../README.txt. It has every commit before {complete}.
set -eu -o pipefail
fail() {{ echo "error: $1" >&2; exit 1; }}
PGDATA=$(realpath -m "${{1:?usage: bash restore.sh NEW_DATA_DIRECTORY [TIME]}}")
TIME=${{2:+$(date -u -d "$2" '+%F %T.%6N+00')}}
BACKUP=$(dirname "$(realpath "$0")")
PATH=${{PGBIN:-/usr/lib/postgresql/{major}/bin}}:$PATH
export PGDATA BACKUP{key}
[[ $(pg_ctl --version) = *"(PostgreSQL) {major}"* ]] || fail "set PGBIN to the programs of PostgreSQL {major}"

# The newest base backup that is not after the time.
BASE=
for name in {bases}; do
  if [[ -z $TIME || ! ${{name%%_*}} > $(date -u -d "$TIME" +%Y%m%dT%H%M%SZ) ]]; then BASE=$BACKUP/base/$name; fi
done
[ -n "$BASE" ] || fail "this directory begins after $TIME: see README.txt"
mkdir -m 700 "$PGDATA" || fail "name a new directory inside one that the user $(id -un) may write to: see README.txt"
{read} "$BASE" | tar -xz -C "$PGDATA"
cd "$PGDATA"
printf %s "${{RAISED_LIMITS:-}}" >> postgresql.conf
SUPERUSER=cloud_admin
[ ! -e neon.superuser ] || SUPERUSER=$(cat neon.superuser)
echo "owner \"$(id -un)\" \"$SUPERUSER\"" > pg_ident.conf

# The last segment is stored in pieces: NAME.partial, then NAME.partial.OFFSET. Status 255 makes recovery fail; 1 ends it.
cat > postgresql.auto.conf <<'END'
restore_command = '{restore_command}'
recovery_target_action = promote
hot_standby = off
END
echo "recovery_target_time = '$TIME'" >> postgresql.auto.conf
touch recovery.signal

ADVICE="If the backup has no commit after the time, restore without a time."
[[ -z $TIME ]] || (( $(date -d "$TIME" +%s) <= {complete_s} )) ||
  ADVICE="This directory has the commits only up to {complete}; later ones may be of another history. See README.txt."
SOCKET=$(mktemp -d)
trap 'pg_ctl stop -s -m immediate 2> /dev/null || true; rm -r "$SOCKET"' EXIT
OPTIONS="-c listen_addresses= -c lc_messages=C -c autovacuum=off -k $SOCKET -p 5432"
pg_ctl start -s -t 86400 -l restore.log -o "$OPTIONS" 2> /dev/null || true
# The server may have got a higher limit after the base backup. Recovery cannot resume, so begin again with ten times as much.
raise() {{
  grep -q "FATAL: *$1" restore.log || return 1
  export RAISED_LIMITS="${{RAISED_LIMITS:-}}$2 = $((10 * $(postgres -C "$2") + 10))"$'\n'
  echo "Beginning again with a higher $2." >&2
  cd / && rm -r "$PGDATA" "$SOCKET" && exec bash "$BACKUP/restore.sh" "$PGDATA" "$TIME"
}}
until pg_isready -q -h "$SOCKET" -p 5432 -U "$SUPERUSER" -d postgres; do
  pg_ctl status > /dev/null ||
    raise 'could not find free replication state' {origins_setting} ||
    raise 'maximum number of prepared transactions' max_prepared_transactions ||
    raise 'out of shared memory' max_locks_per_transaction ||
    fail "recovery failed: $(grep -m 1 -E 'FATAL|PANIC' <(grep -v 'database system is' restore.log))
$ADVICE The log is $PGDATA/restore.log"
  sleep 0.2
done
# Recovery goes on to the first commit after the time, and DROP DATABASE deletes its files before it commits.
invalid() {{
  PGOPTIONS='-c search_path=pg_catalog -c role=none -c statement_timeout=0' \
    psql -XAt -h "$SOCKET" -p 5432 -U "$SUPERUSER" -d postgres \
    -c "select datname from pg_database where datconnlimit = -2 and (pg_stat_file('base/' || oid, true)).isdir is $1"
}}
DROPPED=${{TIME:+$(invalid null)}}
INVALID=${{TIME:+$(invalid true)}}
[[ -z $INVALID ]] || echo "warning: the database $INVALID is invalid: a DROP had begun. An earlier time may have it." >&2
pg_ctl stop -s -t 86400
: > postgresql.auto.conf

# Postgres takes a missing or corrupt segment for the end of the WAL.
IFS=$'\t/' read -r _ high low _ < pg_wal/00000002.history
[[ -n $TIME ]] || (( (0x$high << 32 | 0x$low) >= {end:#x} )) ||
  fail "recovery ended at $high/$low, before the end of the backup at {end_lsn}: WAL is missing or corrupt"
[[ -z $DROPPED ]] || fail "the database $DROPPED was being dropped where recovery ended; the others are restored. To get it, \
choose a time before the last commit that precedes the drop. $(grep -o 'last completed transaction.*' restore.log || true)"
echo "Restored $PGDATA up to LSN $high/$low."
"""
_RESTORE_COMMAND = (
    'w="$BACKUP"/wal/%f; f=$w{suffix}; test -e "$f" || f=$w.partial{suffix}; test -e "$f" || exit 1; : > %p; '
    'while test -e "$f"; do test -s "$f" && {read} "$f" >> %p || exit 255; f=$w.partial.$(wc -c < %p){suffix}; done; '
    "truncate -s 16M %p || exit 255"
)


def notes(catalog: Catalog) -> dict[str, bytes]:
    """Return the note and the restore scripts by their keys."""
    chains = [chain for chain in catalog.chains if chain.bases]
    if not chains:
        return {}
    readme = _README.format(
        project=json.dumps(catalog.project),
        branch=json.dumps(catalog.branch),
        chains="\n".join(map(_lines, chains)),
        major=chains[-1].pg_version,
    )
    return {f"{chain.name}/{SCRIPT}": _script(chain).encode() for chain in chains} | {README: readme.encode()}


def _lines(chain: Chain) -> str:
    line = f"     {chain.name}   PostgreSQL {chain.pg_version}, from {format_time(chain.bases[0].time_s)}"
    return line + (f" to {format_time(chain.complete_s)}\n       It ends because {chain.closed}." if chain.closed else " on")


def _script(chain: Chain) -> str:
    read = 'age -d -i "$KEY"' if chain.recipients else "cat"
    return _SCRIPT.format(
        major=chain.pg_version,
        complete=format_time(chain.complete_s),
        complete_s=int(chain.complete_s),
        key='\nKEY=$(realpath -e "${KEY:?set it to the file with the secret key}"); export KEY' if chain.recipients else "",
        read=read,
        origins_setting=postgres_major(chain.pg_version).origins_setting,
        restore_command=_RESTORE_COMMAND.format(read=read, suffix=chain.suffix),
        bases=" \\\n            ".join(chain.base_key(base).rpartition("/")[2] for base in chain.bases),
        end=chain.end_lsn,
        end_lsn=format_lsn(chain.end_lsn),
    )
