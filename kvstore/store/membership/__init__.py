"""Who the members are, whether they are alive, the calls between them, and changes of the membership."""
