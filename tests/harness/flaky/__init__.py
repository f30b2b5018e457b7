"""Look for tests of ``make test`` that depend on luck: ``python -m tests.harness.flaky``, or ``make flaky``."""

ROUNDS = range(1, 6)
