"""A timeline in the bucket: its index, the upload queue, and fencing of older attachments."""
