"""The servers and players of the action game that ``bench arena`` and ``rivals --arena`` measure."""
