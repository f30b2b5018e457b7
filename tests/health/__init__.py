"""A test of health itself: when a client fails, the status, the API and the alerts say so, and why."""
