-- Read docs/reference/grants.md first. Replace the names of the database and the users, and the password.
CREATE USER 'zzol_procedures'@'%' IDENTIFIED BY 'change-me';
GRANT CREATE ROUTINE ON `game`.* TO 'zzol_procedures'@'%';
GRANT INSERT ON `game`.`zzol_outbox_event` TO 'zzol_procedures'@'%';
GRANT SELECT, INSERT, UPDATE ON `game`.`zzol_outbox_channel` TO 'zzol_procedures'@'%';
GRANT SELECT, INSERT, UPDATE ON `game`.`zzol_outbox_stream` TO 'zzol_procedures'@'%';
GRANT SELECT ON `game`.`zzol_relay_stream` TO 'zzol_procedures'@'%';
GRANT SELECT, INSERT, UPDATE ON `game`.`zzol_outbox_scheduled` TO 'zzol_procedures'@'%';
