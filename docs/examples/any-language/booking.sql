-- The same booking without a backend:
--   mysql -u "$MYSQL_USER" "$MYSQL_DATABASE" < booking.sql
CREATE TABLE IF NOT EXISTS booking (room INT PRIMARY KEY, guest TEXT) CHARSET utf8mb4;

-- Nobody ever sees this one.
BEGIN;
INSERT INTO booking (room, guest) VALUES (7, 'bob');
CALL zzol_record('room:lobby', 'booked', '{"room": 7, "guest": "bob"}');
ROLLBACK;

BEGIN;
INSERT INTO booking (room, guest) VALUES (7, 'ann');
CALL zzol_record('room:lobby', 'booked', '{"room": 7, "guest": "ann"}');
COMMIT;
