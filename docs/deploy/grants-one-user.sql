-- Read docs/reference/grants.md first. Replace the names of the database and the users.
-- In addition, and in place of the user zzol_procedures:
GRANT CREATE ROUTINE ON `game`.* TO 'zzol_migrate'@'%';
GRANT CREATE, INSERT ON `game`.`zzol_outbox_event` TO 'zzol_migrate'@'%';
GRANT CREATE, SELECT, INSERT, UPDATE ON `game`.`zzol_outbox_channel` TO 'zzol_migrate'@'%';
GRANT CREATE, SELECT, INSERT, UPDATE ON `game`.`zzol_outbox_stream` TO 'zzol_migrate'@'%';
GRANT CREATE, SELECT ON `game`.`zzol_relay_stream` TO 'zzol_migrate'@'%';
GRANT CREATE, SELECT, INSERT, UPDATE ON `game`.`zzol_outbox_scheduled` TO 'zzol_migrate'@'%';
