"""Users, API keys, grants, personal logins and single sign-on."""
