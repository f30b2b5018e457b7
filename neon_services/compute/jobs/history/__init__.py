"""The history of rows: WAL names the transactions and their pages, and computes of the past read those pages."""
