"""The shop's tasks. Nothing here is specific to kvstore."""

try:
    from django.tasks import task
except ImportError:  # before Django 6
    from django_tasks import task


@task(queue_name="shop.invoices")
def write_invoice(order: int) -> str:
    if order == 0:
        raise LookupError("there is no order 0")
    return f"invoice-{order}.pdf"
