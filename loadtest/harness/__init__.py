"""What several commands share: servers, processes, faults, and ways to measure."""
