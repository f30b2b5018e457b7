"""The own suites of three drivers, on an endpoint whose sessions resume after every transaction."""
