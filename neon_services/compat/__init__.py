"""Names that a release offered, as thin layers over today's code. No service uses them."""
