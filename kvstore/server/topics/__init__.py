"""The leader's maintenance of topics: retention of unread messages, and deletion of old message keys."""
