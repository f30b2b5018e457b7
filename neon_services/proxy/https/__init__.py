"""Port 443: SQL over HTTP, WebSocket and the public API."""
