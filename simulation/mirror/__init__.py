"""An encrypted mirror that follows the page store's world, and is killed after any of its requests."""
