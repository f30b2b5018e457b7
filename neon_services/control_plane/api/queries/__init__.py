"""The routes of the query history, of the migration check and of index advice."""
