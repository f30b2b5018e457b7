"""The code of the private CA, for plugins on the control node."""

from .neon_of_services import load

_module = load("local/certificates.py")
make, sign = _module.make, _module.sign
