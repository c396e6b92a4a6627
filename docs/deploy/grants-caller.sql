-- Read docs/reference/grants.md first. Replace the names of the database and the users, and the password.
CREATE USER 'zzol_caller'@'%' IDENTIFIED BY 'change-me';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_record` TO 'zzol_caller'@'%';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_position` TO 'zzol_caller'@'%';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_record_after` TO 'zzol_caller'@'%';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_record_at` TO 'zzol_caller'@'%';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_cancel` TO 'zzol_caller'@'%';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_record_named` TO 'zzol_caller'@'%';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_cancel_named` TO 'zzol_caller'@'%';
