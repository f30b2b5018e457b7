"""TPC-H's tables and its 22 queries, from the generator in DuckDB's package. The results are not comparable to audited ones."""

import sys
import tempfile
from pathlib import Path

import psycopg

from tests.clients import INSTALLED
from tests.clients.__main__ import PIP, install

_KEYS = {
    "region": "r_regionkey",
    "nation": "n_nationkey",
    "part": "p_partkey",
    "supplier": "s_suppkey",
    "partsupp": "ps_partkey, ps_suppkey",
    "customer": "c_custkey",
    "orders": "o_orderkey",
    "lineitem": "l_orderkey, l_linenumber",
}
_INDEXES = ("lineitem (l_partkey)", "orders (o_custkey)")  # without them Q17, Q20 and Q22 take quadratic time


def _generator():
    install({"duckdb": (*PIP, "duckdb==1.1.3")})  # later ones download the generator
    sys.path.append(str(INSTALLED / "duckdb"))
    import duckdb

    return duckdb.connect(config={"autoinstall_known_extensions": False})


def queries():
    return {f"Q{number}": text for number, text in _generator().execute("from tpch_queries()").fetchall()}


def load(servers, scale):
    duck = _generator()
    duck.execute(f"call dbgen(sf = {scale})")
    with tempfile.TemporaryDirectory() as directory:
        for table, key in _KEYS.items():
            duck.execute(f"copy {table} to '{directory}/rows' (header false)")
            ((definition,),) = duck.execute("select sql from duckdb_tables() where table_name = ?", [table]).fetchall()
            for server in servers:
                with psycopg.connect(server, autocommit=True) as session, Path(directory, "rows").open("rb") as rows:
                    with session.execute(definition).copy(f"copy {table} from stdin csv") as copy:
                        while data := rows.read(1 << 20):
                            copy.write(data)
                    session.execute(f"alter table {table} add primary key ({key})")
                    for index in (index for index in _INDEXES if index.startswith(table)):
                        session.execute(f"create index on {index}")
                    session.execute(f"vacuum analyze {table}")
