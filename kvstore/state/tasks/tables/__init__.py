"""The tables that are stored beside the tasks: indexes, groups, journals and schedules."""
