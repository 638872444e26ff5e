"""One view enqueues a task, and another shows its result."""

from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from shop.tasks import write_invoice


@require_POST
def request_invoice(request: HttpRequest, order: int) -> JsonResponse:
    return JsonResponse({"url": f"/invoices/{write_invoice.enqueue(order).id}"}, status=202)


def invoice(request: HttpRequest, result_id: str) -> JsonResponse:
    result = write_invoice.get_result(result_id)
    file = result.return_value if result.status == "SUCCESSFUL" else None
    return JsonResponse({"status": result.status, "file": file})


urlpatterns = [path("orders/<int:order>/invoice", request_invoice), path("invoices/<result_id>", invoice)]
