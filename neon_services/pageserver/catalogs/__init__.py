"""Reading Postgres's catalogs from pages, without a compute."""
