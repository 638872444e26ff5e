"""The parts of the gRPC wire protocol that the client and the server share."""
