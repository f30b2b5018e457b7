"""The desired state: its model, its log in the bucket, and pure rules about it."""
