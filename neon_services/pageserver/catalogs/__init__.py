"""Reading Postgres's catalogs and commit times from pages, without a compute."""
