"""Deprecated: the simulation's command in release 0.1.0."""

import sys
from pathlib import Path

import neon_services
from neon_services.compat.moved import run_moved

__path__: list[str] = []  # it was a package, whose modules are in former_paths

if __name__ == "__main__":
    clone = Path(neon_services.__file__).resolve().parents[1]  # python -m gives a former path no __file__
    if not (clone / "simulation").is_dir():
        sys.exit("error: the simulation is not installed with the services: run python -m simulation in a clone")
    sys.path.insert(0, str(clone))
    run_moved("neon_services.simulation", "simulation")
