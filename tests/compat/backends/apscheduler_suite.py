"""APScheduler's job store tests: its etcd job store on kvstore, and its SQLAlchemy job store on SQLite."""

from tests.compat.backends.suite import Source, Suite

SUITES = [
    Suite(
        "APScheduler 3.11.4, with etcd3 0.12.0",
        requirements=["apscheduler==3.11.4", "etcd3==0.12.0", "pytz==2026.6", "sqlalchemy==2.1.10"],
        sources=[Source("apscheduler", "3.11.4", "057fc1520780346156f980dfb74e67ac37a447f09ae0502d0acf814b2d157ed8")],
        arguments=["-p", "tests.compat.backends.apscheduler_plugin", "apscheduler/tests/test_jobstores.py"],
        sides=["kvstore", "sqlite"],
    )
]
