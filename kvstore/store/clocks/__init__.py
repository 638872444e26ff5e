"""The cluster's time, which a majority of the voters' wall clocks confirms."""
