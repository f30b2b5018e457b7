"""Comparing schemas."""

import time

from neon_services.control_plane.api.schema import unified_diff


def test_the_difference_is_unified() -> None:
    assert unified_diff("a\nb\n", "a\nä\n", "shop") == "--- a/shop\n+++ b/shop\n@@ -1,2 +1,2 @@\n a\n-b\n+ä\n"
    assert unified_diff("a\n", "a\n", "shop") == ""


def test_many_small_differences_do_not_hold_the_interpreter() -> None:
    base, this = ("".join(f"{number}\n{mark}{number}\n" for number in range(8000)) for mark in "ab")
    began = time.thread_time()
    assert unified_diff(base, this, "shop").count("\n+b") == 8000
    assert time.thread_time() - began < 1
