"""Real applications from PyPI, whose databases are followed while they migrate."""
