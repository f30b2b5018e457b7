"""The control plane, which decides which nodes serve each project, branch and endpoint."""
