"""Runs the tests of other frameworks against the backends in kvstore/contrib, and against their own backends.

The tests are not part of this project. They are downloaded from PyPI, in pinned releases, into a cache folder.
tests/compat/README.md has the results.

Django has no conformance suite for backends, so the tests of two backends are adapted: names are replaced, and the
immediate backend's tests get a subclass whose `enqueue` waits for a worker.

These tests do not apply:

- test_invalid_task_path, test_queue_isolation, test_exception_classes_pop_empty_list_bug: Uses RQ's own API.
- test_uses_rq_queues_for_queue_names, test_unknown_queue_name: Tests the setting `RQ_QUEUES`.
- RQ's test_complex_return_value: Expects RQ's error text. Django's test of this name passes.
- test_cannot_get_result, test_cannot_refresh_result, test_cannot_pass_run_after: Expects that the backend lacks the
  feature.
- test_throws_keyboard_interrupt: Expects the task to run in the caller's thread.
"""
