"""What the benches share: labs, clients, peers and the report."""
