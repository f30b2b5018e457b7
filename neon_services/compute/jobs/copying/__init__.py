"""The job that fills a schema-only or masked branch."""
