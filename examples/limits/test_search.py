"""Run these tests with `pytest`. The fixture `kvstore` starts the store, so no server has to be running."""

from search import create_app


def test_two_servers_share_the_limit_of_each_visitor(kvstore):
    first, second = (create_app(f"kvstore://{kvstore}").test_client() for _ in range(2))
    responses = [server.get("/search") for server in (first, second, first, second)]
    assert [response.status_code for response in responses] == [200, 200, 200, 429]
    assert [response.headers["X-RateLimit-Remaining"] for response in responses] == ["2", "1", "0", "0"]
    assert second.get("/search", environ_base={"REMOTE_ADDR": "192.0.2.7"}).status_code == 200
