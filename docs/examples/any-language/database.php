<?php
// The connection for booking.php and consumer.php.
$address = sprintf(
    'mysql:host=%s;port=%d;dbname=%s;charset=utf8mb4',
    getenv('MYSQL_HOST') ?: '127.0.0.1', getenv('MYSQL_TCP_PORT') ?: 3306, getenv('MYSQL_DATABASE'),
);
return new PDO($address, getenv('MYSQL_USER'), getenv('MYSQL_PWD'));
