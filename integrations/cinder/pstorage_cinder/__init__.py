"""The OpenStack Cinder driver of pstorage (docs/admin-guide/openstack.md)."""
