"""The tables that are stored beside the tasks: aliases, groups, journals and schedules."""
