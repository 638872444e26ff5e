"""The third-party tests for the Django backend, which django_cases.py adapts.

Neither Django nor its backport, django-tasks, has a conformance suite. So two other sets of tests are used: those of
django-tasks-rq cover a queue with a worker, and those of Django's immediate backend cover results, errors and signals.
"""

from tests.compat.backends.suite import Source, Suite

SOURCES = (
    Source("django", "6.1.4", "15426d60693e8d1cdeb73cbbb776a2222a6953cf9e16de32e303bd9581e3cbef"),
    Source("django-tasks-rq", "0.12.0", "84020a65d7b92d867f28d3002b4a6b07514eeda99b880ad91bb041d63e2191e0"),
)
BACKPORT = ("django-tasks==0.12.0", "django-tasks-rq==0.12.0", "django-rq==4.2.0", "rq==3.1.0", "fakeredis==2.42.0")
ARGUMENTS = ("-p", "no:asyncio", "--noconftest", "--pyargs", "tests.compat.backends.django_cases")
NOT_APPLICABLE = {
    "Queued::test_complex_return_value": "expects RQ's error text; Django's own test of this name applies",
    "::test_invalid_task_path": "creates its job through RQ's API",
    "::test_queue_isolation": "reads RQ's queues",
    "::test_uses_rq_queues_for_queue_names": "tests the setting RQ_QUEUES",
    "::test_unknown_queue_name": "tests the setting RQ_QUEUES",
    "::test_exception_classes_pop_empty_list_bug": "changes the metadata of an RQ job",
    "::test_throws_keyboard_interrupt": "expects the task to run in the caller's thread",
    "::test_cannot_*": "expects that the backend lacks this feature",
}

SUITES = [
    Suite(
        "The tests of django-tasks-rq 0.12.0, on Django 5.2 with the backport",
        requirements=("Django==5.2.20", *BACKPORT),
        arguments=ARGUMENTS,
        sides=("kvstore", "redis"),
        sources=SOURCES,
        not_applicable=NOT_APPLICABLE,
    ),
    Suite(
        "The same tests, and those of Django's immediate backend, on Django 6.1.4",
        requirements=("Django==6.1.4", "django-tasks-db==0.13.0", *BACKPORT),
        arguments=ARGUMENTS,
        sides=("kvstore", "sqlite"),
        sources=SOURCES,
        not_applicable=NOT_APPLICABLE,
    ),
]
