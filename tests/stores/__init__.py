"""The services on real object stores: MinIO, and the gateway of Ceph."""
