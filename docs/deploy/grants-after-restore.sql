-- Read docs/running/failovers.md first. Replace the names of the database and the users.
GRANT EXECUTE, ALTER ROUTINE ON PROCEDURE `game`.`zzol_record` TO 'zzol_procedures'@'%';
GRANT EXECUTE, ALTER ROUTINE ON PROCEDURE `game`.`zzol_record_at` TO 'zzol_procedures'@'%';
GRANT EXECUTE, ALTER ROUTINE ON PROCEDURE `game`.`zzol_cancel` TO 'zzol_procedures'@'%';
GRANT EXECUTE, ALTER ROUTINE ON PROCEDURE `game`.`zzol_position` TO 'zzol_procedures'@'%';
GRANT EXECUTE, ALTER ROUTINE ON PROCEDURE `game`.`zzol_record_after` TO 'zzol_procedures'@'%';
GRANT EXECUTE, ALTER ROUTINE ON PROCEDURE `game`.`zzol_record_named` TO 'zzol_procedures'@'%';
GRANT EXECUTE, ALTER ROUTINE ON PROCEDURE `game`.`zzol_cancel_named` TO 'zzol_procedures'@'%';
GRANT EXECUTE, ALTER ROUTINE ON PROCEDURE `game`.`zzol_write_spare` TO 'zzol_procedures'@'%';
GRANT EXECUTE, ALTER ROUTINE ON PROCEDURE `game`.`zzol_write` TO 'zzol_procedures'@'%';
GRANT EXECUTE, ALTER ROUTINE ON PROCEDURE `game`.`zzol_write_named_spare` TO 'zzol_procedures'@'%';
GRANT EXECUTE, ALTER ROUTINE ON PROCEDURE `game`.`zzol_write_named` TO 'zzol_procedures'@'%';
-- For each backend, those that it calls:
GRANT EXECUTE ON PROCEDURE `game`.`zzol_record` TO 'zzol_caller'@'%';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_record_at` TO 'zzol_caller'@'%';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_cancel` TO 'zzol_caller'@'%';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_position` TO 'zzol_caller'@'%';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_record_after` TO 'zzol_caller'@'%';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_record_named` TO 'zzol_caller'@'%';
GRANT EXECUTE ON PROCEDURE `game`.`zzol_cancel_named` TO 'zzol_caller'@'%';
