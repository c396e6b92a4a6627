"""The SQL that notices what Redis has lost, and has it sent again."""
