"""Random requests about workflow runs. Their steps and signals carry markers, which only the run's readers may see."""

from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.keys_pb2 import KeysTxnRequest, SignalRequest
from tests.sim.properties.isolation import task_requests
from tests.sim.properties.isolation.model import User
from tests.sim.properties.isolation.world import Request, World


def signal(world: World, user: User) -> Request:
    task = world.pick(world.state.tasks.values(), lambda status: user.may_write_queue(status.task.queue)).task
    message = KeysTxnRequest()
    wanted = SignalRequest(id=task.id, name="go", data=task_requests._text_about(world, task))
    message.success.add(request_signal=wanted)
    return Request(
        "Keys/Txn", message, None if task_requests.has_namesake(world, task) else user.may_write_queue(task.queue)
    )


def journal(world: World, user: User) -> Request:
    task = world.pick(world.state.tasks.values(), lambda status: user.may_read_queue(status.task.queue)).task
    return Request(
        "Tasks/Journal",
        pb.TaskJournalRequest(id=task.id),
        None if task_requests.has_namesake(world, task) else user.may_read_queue(task.queue),
    )


def checkpoint(world: World, user: User) -> Request:
    attempt, allowed = task_requests._ending(world, user)
    data = task_requests._text_about(world, attempt.task)
    entry = pb.JournalEntry(kind=pb.JournalEntry.STEP, key=data.decode(), data=data)
    message = pb.TaskCompleteRequest(id=attempt.task.id, token=attempt.token, checkpoint=pb.Checkpoint(entry=entry))
    return Request("Tasks/Complete", message, task_requests._add_txn(world, user, message) and allowed)


def suspend(world: World, user: User) -> Request:
    attempt, allowed = task_requests._ending(world, user)
    suspension = pb.Suspension(seen=world.rng.choice([0, 99]))
    message = pb.TaskFailRequest(id=attempt.task.id, token=attempt.token, is_released=True, suspension=suspension)
    return Request("Tasks/Fail", message, allowed)


def any_request(world: World, user: User) -> Request:
    if not world.state.tasks:
        return task_requests.submit(world, user)
    makers = [signal, journal, *([checkpoint, suspend] if world.attempts else [])]
    return world.rng.choice(makers)(world, user)
