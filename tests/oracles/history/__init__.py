"""The proof that a timeline tells the truth about history: a stock Postgres recovers to many LSNs, and has the same pages."""
