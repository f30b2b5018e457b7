"""Outside programs and stock Postgres judge the query history and the migration check."""
