"""`SyncClient.auth` and `SyncClient.tasks`. `blocking` turns a coroutine method into one that waits for the result."""

from kvstore.client.auth import AuthCalls
from kvstore.client.sync.wrappers import Blocking, blocking, iterating
from kvstore.client.tasks import TaskCalls


class SyncAuthCalls(Blocking[AuthCalls]):
    enable = blocking(AuthCalls.enable)
    disable = blocking(AuthCalls.disable)
    status = blocking(AuthCalls.status)
    access = blocking(AuthCalls.access)
    set_access = blocking(AuthCalls.set_access)
    user_add = blocking(AuthCalls.user_add)
    user_get = blocking(AuthCalls.user_get)
    user_list = blocking(AuthCalls.user_list)
    user_delete = blocking(AuthCalls.user_delete)
    user_change_password = blocking(AuthCalls.user_change_password)
    user_grant_role = blocking(AuthCalls.user_grant_role)
    user_revoke_role = blocking(AuthCalls.user_revoke_role)
    role_add = blocking(AuthCalls.role_add)
    role_get = blocking(AuthCalls.role_get)
    role_list = blocking(AuthCalls.role_list)
    role_delete = blocking(AuthCalls.role_delete)
    role_grant_permission = blocking(AuthCalls.role_grant_permission)
    role_revoke_permission = blocking(AuthCalls.role_revoke_permission)


class SyncTaskCalls(Blocking[TaskCalls]):
    submit = blocking(TaskCalls.submit)
    submit_group = blocking(TaskCalls.submit_group)
    complete = blocking(TaskCalls.complete)
    complete_many = blocking(TaskCalls.complete_many)
    fail = blocking(TaskCalls.fail)
    cancel = blocking(TaskCalls.cancel)
    cancel_all = blocking(TaskCalls.cancel_all)
    retry = blocking(TaskCalls.retry)
    dismiss = blocking(TaskCalls.dismiss)
    delete = blocking(TaskCalls.delete)
    delete_all = blocking(TaskCalls.delete_all)
    pause_schedule = blocking(TaskCalls.pause_schedule)
    get = blocking(TaskCalls.get)
    journal = blocking(TaskCalls.journal)
    find = blocking(TaskCalls.find)
    find_all = iterating(TaskCalls.find_all)
    queues = blocking(TaskCalls.queues)
    set_queue = blocking(TaskCalls.set_queue)
    schedules = blocking(TaskCalls.schedules)
    set_schedule = blocking(TaskCalls.set_schedule)
    delete_schedule = blocking(TaskCalls.delete_schedule)
    subscriptions = blocking(TaskCalls.subscriptions)
    set_subscription = blocking(TaskCalls.set_subscription)
    delete_subscription = blocking(TaskCalls.delete_subscription)
