"""Deprecated: the walproposer's module in release 0.1.0."""

from neon_services.compat.moved import run_moved

if __name__ == "__main__":
    run_moved("neon_services.compute.walproposer_main", "neon_services.walproposer.main")
