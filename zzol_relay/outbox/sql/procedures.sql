-- The stored procedures. procedures.py fills in the names that begin with a dollar sign.
--
-- MySQL cannot replace a procedure, and DROP PROCEDURE also drops its grants. So on MySQL those that applications
-- call are created once, and what they do must NEVER CHANGE. Events are written by $write and $write_named, on which
-- nobody needs a grant. Their parameters never change either. Both are made from $copy, where $name is NULL for $write.
--
-- Names in a body have no database. They mean that of the procedure, also in a dump that is restored under another name.
-- Each statement that locks an existing row begins with $latest: see on_latest() in foreign_session.py.
-- Each plain INSERT begins with $row_locks: see row_locks_only() there.
--
-- DROP PROCEDURE waits for all open transactions that have called it, and new calls would wait behind it. So there is a
-- spare copy, and the installer sends callers there by holding a named lock. If the installer dies in between, $write
-- is missing (error 1305 or 1370), and the spare answers too.
--
-- All text parameters are LONGTEXT: without strict mode, a shorter type would silently cut the caller's value.

CREATE PROCEDURE $record(channel $text, type $text, data $text)
$traits
BEGIN
  DECLARE event_id CHAR(36);
  DECLARE EXIT HANDLER FOR 1305, 1370 CALL $write_spare(channel, type, data, NULL, event_id);
  IF IS_FREE_LOCK($detour) THEN
    CALL $write(channel, type, data, NULL, event_id);
  ELSE
    CALL $write_spare(channel, type, data, NULL, event_id);
  END IF;
END

CREATE PROCEDURE $record_at(channel $text, type $text, data $text, at_utc DATETIME(6), OUT event_id CHAR(36))
$traits
BEGIN
  DECLARE EXIT HANDLER FOR 1305, 1370 CALL $write_spare(channel, type, data, at_utc, event_id);
  -- Without strict mode, a value that is no time becomes the year 0.
  IF COALESCE(YEAR(at_utc), 0) < 1000 OR MONTH(at_utc) = 0 OR DAY(at_utc) = 0 THEN
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'zzol-relay: at_utc: pass a time in UTC';
  END IF;
  IF IS_FREE_LOCK($detour) THEN
    CALL $write(channel, type, data, at_utc, event_id);
  ELSE
    CALL $write_spare(channel, type, data, at_utc, event_id);
  END IF;
END

CREATE PROCEDURE $cancel(event_id $text, OUT cancelled BOOLEAN)
$traits
BEGIN
  DECLARE v_id BINARY(16);
  IF event_id IS NULL OR event_id NOT REGEXP '^[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}\\z' THEN
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'zzol-relay: event_id: pass the UUID of a scheduled event';
  END IF;
  SET v_id = UNHEX(REPLACE(event_id, '-', ''));
  $latest UPDATE $scheduled s SET s.due_at = NULL, s.ended_at = UTC_TIMESTAMP(6)
    WHERE s.event_id = v_id AND s.ended_at IS NULL;
  SET cancelled = ROW_COUNT() = 1;
END

CREATE PROCEDURE $copy(p_channel $text, p_type $text, p_data $text, p_at DATETIME(6),$name_parameter OUT p_event_id CHAR(36))
$traits
BEGIN
  DECLARE v_callers_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
  DECLARE v_ordered BOOLEAN DEFAULT LOCATE(':', p_channel) > 0;
  DECLARE v_stream $text DEFAULT SUBSTRING_INDEX(p_channel, ':', 1);
  DECLARE v_key $text DEFAULT SUBSTRING(p_channel, CHAR_LENGTH(v_stream) + 2);
  DECLARE v_timer $text DEFAULT $name;
  -- The list of base/events/event.py. Classes such as \p{C} depend on the server's version of Unicode.
  DECLARE v_unprintable VARCHAR(500) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin DEFAULT CONCAT(
    '^\\x20|\\x20\\z|[\\x00-\\x1f\\x7f-\\xa0\\xad\\x{600}-\\x{605}\\x{61c}\\x{6dd}\\x{70f}\\x{890}\\x{891}\\x{8e2}',
    '\\x{1680}\\x{180e}\\x{2000}-\\x{200f}\\x{2028}-\\x{202f}\\x{205f}-\\x{206f}\\x{3000}\\x{e000}-\\x{f8ff}',
    '\\x{fdd0}-\\x{fdef}\\x{feff}\\x{fff0}-\\x{fffb}\\x{fffe}\\x{ffff}\\x{110bd}\\x{110cd}\\x{13430}-\\x{1343f}',
    '\\x{1bca0}-\\x{1bca3}\\x{1d173}-\\x{1d17a}\\x{e0000}-\\x{e00ff}\\x{f0000}-\\x{10ffff}]');
  DECLARE v_name, v_stream_key, v_wrong VARCHAR(128) CHARACTER SET ascii COLLATE ascii_bin;
  DECLARE v_limit, v_sequence BIGINT;
  DECLARE v_now DATETIME(6) DEFAULT UTC_TIMESTAMP(6);
  -- A UUID of version 7: the time in milliseconds, and then random digits.
  DECLARE v_id CHAR(32) CHARACTER SET ascii DEFAULT LOWER(CONCAT(
    LPAD(HEX(TIMESTAMPDIFF(MICROSECOND, '1970-01-01', v_now) DIV 1000), 12, '0'),
    '7', INSERT(LEFT(SHA2(CONCAT(UUID(), RAND()), 256), 19), 4, 1, '8')));
  DECLARE v_uuid CHAR(36) CHARACTER SET ascii DEFAULT CONCAT_WS(
    '-', LEFT(v_id, 8), MID(v_id, 9, 4), MID(v_id, 13, 4), MID(v_id, 17, 4), RIGHT(v_id, 12));
  DECLARE EXIT HANDLER FOR 3157 SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'zzol-relay: data: nested too deeply';
  -- MariaDB lets the bytes of half a surrogate pair into a text, and then REGEXP fails.
  DECLARE EXIT HANDLER FOR 1139 SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'zzol-relay: an argument is not UTF-8';

  BEGIN
    -- Outside a transaction, a savepoint is gone at once. No variable tells this on both servers.
    DECLARE EXIT HANDLER FOR 1305 SIGNAL SQLSTATE '45000'
      SET MESSAGE_TEXT = 'zzol-relay: no transaction is open. Begin one before this call, and commit it';
    SAVEPOINT zzol_write;
    RELEASE SAVEPOINT zzol_write;
  END;

  IF v_stream REGEXP '^[A-Za-z0-9][A-Za-z0-9._-]{0,63}\\z' THEN
    SET v_name = v_stream;
    -- A read without a lock would start the caller's snapshot, or miss a stream that is newer than the snapshot.
    -- MAX makes it return a row in any case. "Not found" could end a cursor loop in a procedure of the caller.
    $latest SELECT MAX(max_payload_bytes),
        MAX(SUBSTRING_INDEX(
          SUBSTRING_INDEX(stream_keys, ' ', CRC32(IF(v_ordered, p_channel, v_uuid)) MOD shards + 1), ' ', -1))
      INTO v_limit, v_stream_key FROM $stream WHERE name = v_name LOCK IN SHARE MODE;
  END IF;

  SET v_wrong = CASE
    WHEN v_name IS NULL THEN 'channel: it must begin with the name of a stream, as in room:ABCD'
    WHEN v_ordered AND (CHAR_LENGTH(v_key) NOT BETWEEN 1 AND 128 OR v_key REGEXP v_unprintable)
      THEN 'channel: its key needs 1 to 128 printable characters, without spaces at the ends'
    -- Without strict mode, the server has put ???? for an emoji. Only this variable still has the caller's value.
    WHEN @@character_set_results IN ('utf8', 'utf8mb3') AND LOCATE('????', v_key)
      THEN 'channel: the character set utf8 has turned a character of its key into ????. Connect with utf8mb4'
    WHEN v_timer IS NOT NULL AND (CHAR_LENGTH(v_timer) NOT BETWEEN 1 AND 128 OR v_timer REGEXP v_unprintable)
      THEN 'name: use 1 to 128 printable characters, without spaces at the ends'
    WHEN @@character_set_results IN ('utf8', 'utf8mb3') AND LOCATE('????', v_timer)
      THEN 'name: the character set utf8 has turned one of its characters into ????. Connect with utf8mb4'
    WHEN p_type IS NULL OR p_type NOT REGEXP '^[A-Za-z0-9][A-Za-z0-9._-]{0,127}\\z'
      THEN 'type: use 1 to 128 ASCII letters, digits, ".", "_" and "-", and begin with a letter or digit'
    WHEN v_stream_key IS NULL THEN CONCAT('unknown stream ', v_name, '. Run "zzol-relay sql-api install"')
    -- With ALLOW_INVALID_DATES, the caller can pass February 31. The relay could not read such a row.
    WHEN DAY(p_at) > DAY(LAST_DAY(CONCAT(YEAR(p_at), '-', MONTH(p_at), '-1'))) THEN 'at_utc: this day does not exist'
    WHEN p_data IS NULL THEN 'data: pass JSON, not NULL. For an event without data, pass the text null'
    WHEN LENGTH(p_data) > v_limit THEN CONCAT('data: ', LENGTH(p_data), ' bytes are over the limit of ', v_limit)
    WHEN NOT JSON_VALID(p_data) THEN 'data: not valid JSON, or nested too deeply'
    -- MySQL stops reading JSON at a zero byte.
    WHEN LOCATE(0x00, CAST(p_data AS BINARY)) THEN 'data: not valid JSON'
    -- MariaDB accepts what readers refuse, such as 1. and \x, and a tab in a key. So look at each token.
    -- Python reads no integer of more than 4,300 digits.
    WHEN $mariadb AND p_data NOT REGEXP CONCAT(
        '^(?:[\\[\\]{}:, \\t\\r\\n]++|true|false|null|"(?:[^"\\\\\\x00-\\x1f]++|\\\\["\\\\/bfnrtu])*+"|-?(?:',
        '[0-9]{1,4000}+(?:[.][0-9]++)?+(?:[eE][+-]?[0-9]++)?+',
        ')(?![-+.0-9eE]))*+\\z')
      THEN 'data: not valid JSON, or a number is too large'
  END;
  IF v_wrong IS NOT NULL THEN
    SET v_wrong = CONCAT('zzol-relay: ', v_wrong);
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = v_wrong;
  END IF;
  -- One line, as relay.record() writes it. In JSON, a line break can only stand between two tokens.
  SET p_data = REPLACE(REPLACE(p_data, '\n', ''), '\r', '');

  SAVEPOINT zzol_write;
  BEGIN
    -- The caller may catch an error and commit. That must not leave a sequence without an event.
    DECLARE EXIT HANDLER FOR SQLEXCEPTION
    BEGIN
      BEGIN
        -- After a deadlock, the whole transaction is gone already.
        DECLARE CONTINUE HANDLER FOR 1305 BEGIN END;
        ROLLBACK TO SAVEPOINT zzol_write;
      END;
      DO LAST_INSERT_ID(v_callers_id);
      RESIGNAL;
    END;
    IF v_ordered AND v_timer IS NULL THEN
      -- This locks the channel until the commit. A scheduled event gets no sequence yet.
      $latest INSERT INTO $channel (channel, last_sequence) VALUES (p_channel, LAST_INSERT_ID(p_at IS NULL))
        ON DUPLICATE KEY UPDATE last_sequence = LAST_INSERT_ID(last_sequence + (p_at IS NULL));
      SET v_sequence = LAST_INSERT_ID(), v_now = UTC_TIMESTAMP(6);
    END IF;
    IF p_at IS NULL THEN
      $row_locks INSERT INTO $outbox (event_id, stream_key, channel, sequence, prev_sequence, event_type,
          schema_version, payload, occurred_at, status, retry_count, due_at, claim_token, replays, created_at)
        VALUES (UNHEX(v_id), v_stream_key, p_channel, v_sequence, v_sequence - 1, p_type, 1, p_data,
          v_now, 'PENDING', 0, v_now, '$token', 0, v_now);
    ELSEIF v_timer IS NOT NULL THEN
      BEGIN
        -- As in outbox/scheduled/sql/named.py. This locks the name's row, and not the channel.
        DECLARE EXIT HANDLER FOR 1048 SIGNAL SQLSTATE '45000'
          SET MESSAGE_TEXT = 'zzol-relay: name: it has the same hash as another waiting timer. Use a different name';
        $latest INSERT INTO $scheduled (id, name, event_id, stream_key, channel, event_type, schema_version, payload,
            occurred_at, due_at, created_at)
          VALUES (-1 - CAST(CONV(LEFT(SHA2(CONCAT(p_channel, '\n', v_timer), 256), 15), 16, 10) AS SIGNED), v_timer,
            UNHEX(v_id), v_stream_key, p_channel, p_type, 1, p_data, p_at, GREATEST(p_at, v_now), v_now)
          ON DUPLICATE KEY UPDATE
            channel = IF(ended_at IS NOT NULL OR (channel = p_channel AND name = v_timer), p_channel, NULL),
            name = v_timer, event_id = UNHEX(v_id), stream_key = v_stream_key, event_type = p_type, schema_version = 1,
            payload = p_data, correlation_id = NULL, causation_id = NULL, traceparent = NULL, occurred_at = p_at,
            due_at = GREATEST(p_at, v_now), created_at = v_now, ended_at = NULL, last_error = NULL;
      END;
    ELSE
      $row_locks INSERT INTO $scheduled (event_id, stream_key, channel, event_type, schema_version, payload,
          occurred_at, due_at, created_at)
        VALUES (UNHEX(v_id), v_stream_key, p_channel, p_type, 1, p_data, p_at, GREATEST(p_at, v_now), v_now);
    END IF;
  END;
  RELEASE SAVEPOINT zzol_write;
  DO LAST_INSERT_ID(v_callers_id);
  SET p_event_id = v_uuid;
END

CREATE PROCEDURE $position(channel $text)
$traits
BEGIN
  DECLARE v_stream $text DEFAULT SUBSTRING_INDEX(channel, ':', 1);
  DECLARE v_key $text DEFAULT SUBSTRING(channel, CHAR_LENGTH(v_stream) + 2);
  DECLARE v_name, v_wrong VARCHAR(255) CHARACTER SET ascii COLLATE ascii_bin;
  DECLARE v_offset BIGINT;
  -- With a binary collation, some drivers would return bytes.
  DECLARE v_epoch VARCHAR(32) CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci;
  DECLARE EXIT HANDLER FOR 1139 SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'zzol-relay: an argument is not UTF-8';

  BEGIN
    DECLARE EXIT HANDLER FOR 1305 SIGNAL SQLSTATE '45000'
      SET MESSAGE_TEXT = 'zzol-relay: no transaction is open. Begin one before this call, and commit it';
    SAVEPOINT zzol_position;
    RELEASE SAVEPOINT zzol_position;
  END;

  IF v_stream REGEXP '^[A-Za-z0-9][A-Za-z0-9._-]{0,63}\\z' AND CHAR_LENGTH(v_key) BETWEEN 1 AND 128 THEN
    SET v_name = v_stream;
    -- This reads the caller's snapshot, and locks nothing. SET with a subquery would lock, and read the latest rows.
    SELECT MAX(s.durable_epoch), COALESCE(MAX(c.last_sequence), 0) INTO v_epoch, v_offset
      FROM $layout s LEFT JOIN $channel c ON c.channel = channel WHERE s.name = v_name;
  END IF;

  SET v_wrong = CASE
    WHEN v_name IS NULL THEN 'channel: pass a stream and a key of 1 to 128 characters, as in room:ABCD'
    WHEN @@character_set_results IN ('utf8', 'utf8mb3') AND LOCATE('????', v_key)
      THEN 'channel: the character set utf8 has turned a character of its key into ????. Connect with utf8mb4'
    WHEN v_epoch IS NULL THEN CONCAT('the stream ', v_name, ' is not durable. Start the relay with durable = true')
  END;
  IF v_wrong IS NOT NULL THEN
    SET v_wrong = LEFT(CONCAT('zzol-relay: ', v_wrong), 128);
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = v_wrong;
  END IF;
  SELECT v_offset AS `offset`, v_epoch AS epoch;
END

CREATE PROCEDURE $record_after(channel $text, type $text, data $text, seconds $text, OUT event_id CHAR(36))
$traits
BEGIN
  DECLARE v_at DATETIME(6);
  DECLARE EXIT HANDLER FOR 1305, 1370 CALL $write_spare(channel, type, data, v_at, event_id);
  -- Without strict mode, a parameter of a numeric type would take '2 minutes' for 2.
  IF seconds REGEXP '^[-+]?([0-9]{1,30}([.][0-9]*)?|[.][0-9]+)([eE][-+]?[0-9]{1,2})?\\z' THEN
    IF seconds + 0 <= 100 * 365 * 86400 THEN
      SET v_at = UTC_TIMESTAMP(6) + INTERVAL ROUND(GREATEST(seconds + 0, 0) * 1000000) MICROSECOND;
    END IF;
  END IF;
  IF v_at IS NULL THEN
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'zzol-relay: seconds: pass a number such as 30 or 0.5, up to 100 years';
  END IF;
  IF IS_FREE_LOCK($detour) THEN
    CALL $write(channel, type, data, v_at, event_id);
  ELSE
    CALL $write_spare(channel, type, data, v_at, event_id);
  END IF;
END

CREATE PROCEDURE $record_named(channel $text, type $text, data $text, seconds $text, name $text, OUT event_id CHAR(36))
$traits
BEGIN
  DECLARE v_at DATETIME(6);
  DECLARE EXIT HANDLER FOR 1305, 1370 CALL $write_named_spare(channel, type, data, v_at, name, event_id);
  IF name IS NULL THEN
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'zzol-relay: name: pass the name of the timer, not NULL';
  END IF;
  IF seconds REGEXP '^[-+]?([0-9]{1,30}([.][0-9]*)?|[.][0-9]+)([eE][-+]?[0-9]{1,2})?\\z' THEN
    IF seconds + 0 <= 100 * 365 * 86400 THEN
      SET v_at = UTC_TIMESTAMP(6) + INTERVAL ROUND(GREATEST(seconds + 0, 0) * 1000000) MICROSECOND;
    END IF;
  END IF;
  IF v_at IS NULL THEN
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'zzol-relay: seconds: pass a number such as 30 or 0.5, up to 100 years';
  END IF;
  IF IS_FREE_LOCK($detour) THEN
    CALL $write_named(channel, type, data, v_at, name, event_id);
  ELSE
    CALL $write_named_spare(channel, type, data, v_at, name, event_id);
  END IF;
END

CREATE PROCEDURE $cancel_named(channel $text, name $text, OUT cancelled BOOLEAN)
$traits
BEGIN
  DECLARE v_channel $text DEFAULT channel;
  DECLARE v_name $text DEFAULT name;
  IF COALESCE(CHAR_LENGTH(v_channel), 0) NOT BETWEEN 1 AND 193 OR COALESCE(CHAR_LENGTH(v_name), 0) NOT BETWEEN 1 AND 128 THEN
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'zzol-relay: name: pass the channel and the name of a timer';
  END IF;
  IF @@character_set_results IN ('utf8', 'utf8mb3') AND LOCATE('????', CONCAT(v_channel, ' ', v_name)) THEN
    SIGNAL SQLSTATE '45000'
      SET MESSAGE_TEXT = 'zzol-relay: name: the character set utf8 has turned a character into ????. Connect with utf8mb4';
  END IF;
  -- As in outbox/scheduled/sql/named.py. A name without a row gets one that has already ended, which locks no gap.
  $latest INSERT INTO $scheduled (id, name, event_id, stream_key, channel, event_type, schema_version, payload,
      occurred_at, created_at, ended_at)
    VALUES (-1 - CAST(CONV(LEFT(SHA2(CONCAT(v_channel, '\n', v_name), 256), 15), 16, 10) AS SIGNED), v_name,
      UNHEX(LEFT(SHA2(CONCAT(UUID(), RAND()), 256), 32)), '', v_channel, '', 1, 'null',
      UTC_TIMESTAMP(6), UTC_TIMESTAMP(6), UTC_TIMESTAMP(6))
    ON DUPLICATE KEY UPDATE
      due_at = IF($scheduled.channel = v_channel AND $scheduled.name = v_name, NULL, due_at),
      ended_at = IF(due_at IS NULL, COALESCE(ended_at, UTC_TIMESTAMP(6)), ended_at);
  -- Only an upsert that has changed an existing row counts as 2.
  SET cancelled = ROW_COUNT() = 2;
END
