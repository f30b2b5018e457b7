"""The threads of the pageserver, the safekeeper and the proxy under ThreadSanitizer, with the counts of a large host.

Only the C is instrumented. The sanitizer also sees what Python frees and copies, and the locks that it takes.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from neon_services.ground import cores
from tests.harness import profile, seeds

pytestmark = pytest.mark.long
REPOSITORY = Path(__file__).parents[2]
STEPS = 450
_TOUCH = "__atomic_fetch_add(&lane->loop->touched, 1, __ATOMIC_RELAXED)"
_LIST = "pthread_mutex_lock(&copier->lock);\n\tsession->next = copier->added;"
_WAIT = "pthread_cond_wait(&job.has_ended, &lock);"
# A loop that did not wait at all would free the job, and the process would often crash before the sanitizer reports.
_SPIN = "{ pthread_mutex_unlock(&lock); while (*(volatile int *) &job.ended < parts); pthread_mutex_lock(&lock); }"
#: The load, the file, a text that occurs once in it, and what stands there instead.
RACES = {
    "ingest without the lock": ("load", "memory_index.c", "rwlock_wrlock(&index->lock)", "rwlock_rdlock(&index->lock)"),
    "a view is freed while it is read": ("load", "epochs.c", "entered != 0 && entered < oldest", "entered == UINT64_MAX"),
    "a cache entry is freed without order": ("load", "cache.c", "1, __ATOMIC_ACQ_REL)", "1, __ATOMIC_RELAXED)"),
    "the parts of a batch overlap": ("load", "pagestream.c", "batch->reads + first", "batch->reads"),
    "syncing lanes list themselves without order": ("appends", "loop.c", _TOUCH, "lane->loop->touched++"),
    "the loop waits for the syncs without the lock": ("appends", "pool.c", _WAIT, _SPIN),
    "a session is added outside the lock": ("sessions", "relay.c", _LIST, "\n".join(reversed(_LIST.split("\n")))),
}


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    place = tmp_path_factory.mktemp("built")
    shutil.copytree(REPOSITORY / "neon_native", place / "sources")
    build(place)
    return place


def build(place):
    flags = "NEON_EXTRA_CFLAGS=-fsanitize=thread -O1 -DNEON_ASSERTIONS"
    subprocess.run(["make", "-s", "-j2", "-C", place / "sources", "OUT=../native", flags], check=True)


def run_load(place, name):
    runtime = subprocess.check_output(["cc", "-print-file-name=libtsan.so"], text=True).strip()
    options = {
        "NEON_LIB_DIR": str(place),
        cores.VARIABLE: str(profile.CORES),
        "TSAN_OPTIONS": "halt_on_error=1",
        "PYTHONMALLOC": "malloc",
        "OPENBLAS_NUM_THREADS": "1",
    }
    load = ["env", f"LD_PRELOAD={runtime}", sys.executable, "-m", f"tests.races.{name}", str(seeds.current()), str(STEPS)]
    command = ["setarch", "--addr-no-randomize", *load]  # the sanitizer does not know the layouts of newer kernels
    return subprocess.run(command, cwd=REPOSITORY, env=os.environ | options, text=True, capture_output=True, timeout=280)


@pytest.mark.parametrize("load", ["appends", "sessions"])
def test_the_sanitizer_finds_no_race_in_commits_or_sessions(built, load):
    done = run_load(built, load)
    assert done.returncode == 0, f"seed {seeds.current()}: {done.stderr[-8000:]}"
    assert int(done.stdout) > 50


def test_the_sanitizer_finds_no_race_in_reads(built):
    done = run_load(built, "load")
    assert done.returncode == 0, f"seed {seeds.current()}: {done.stderr[-8000:]}"
    served, batches, bucket_reads, layer_changes = map(int, done.stdout.split())
    assert served > 1000 and batches > 50 and bucket_reads > 0 and layer_changes > 5


@pytest.mark.parametrize("race", RACES)
def test_the_sanitizer_finds_a_planted_race(built, tmp_path, race):
    load, name, old, new = RACES[race]
    place = shutil.copytree(built, tmp_path / "planted")
    (source,) = place.glob(f"sources/*/{name}")
    assert source.read_text().count(old) == 1
    source.write_text(source.read_text().replace(old, new))
    build(place)
    complaint = run_load(place, load).stderr
    assert "WARNING: ThreadSanitizer" in complaint and "libneon_native.so" in complaint, complaint[-3000:]
