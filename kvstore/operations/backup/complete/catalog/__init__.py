"""Lists the timelines and backup files in a backup destination, and chooses the timeline to restore."""

from kvstore.operations.backup.complete.catalog.choosing import Catalog
from kvstore.operations.backup.complete.catalog.reading import is_encrypted, read_catalog
from kvstore.operations.backup.complete.catalog.summary import TITLES, Summary, table

__all__ = ["Catalog", "Summary", "TITLES", "is_encrypted", "read_catalog", "table"]
