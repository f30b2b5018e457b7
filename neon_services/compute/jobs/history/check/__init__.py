"""The migration check, and index advice."""
