"""The driver for S3 and other object stores, which uses the package obstore."""

from kvstore.operations.backup.complete.object_driver.driver import CHUNKS_AT_ONCE, ObjectDriver

__all__ = ["CHUNKS_AT_ONCE", "ObjectDriver"]
