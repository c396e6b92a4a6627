<?php
// What "laravel new" and a team would put around the code of docs/examples/laravel/README.md.

namespace App;

use Illuminate\Auth\GenericUser;
use Illuminate\Contracts;
use Illuminate\Foundation;
use Illuminate\Support\Facades\{Auth, Route};

require_once 'Illuminate/autoload.php';

spl_autoload_register(function (string $class) {
    $file = dirname(__DIR__) . '/' . lcfirst(strtr($class, '\\', '/')) . '.php';
    is_file($file) && require $file;
});

$app = new Foundation\Application(dirname(__DIR__));
$app->singleton(Contracts\Console\Kernel::class, Foundation\Console\Kernel::class);
$app->singleton(Contracts\Debug\ExceptionHandler::class, Foundation\Exceptions\Handler::class);
$app->singleton(Contracts\Http\Kernel::class, fn () => new class ($app, $app['router']) extends Foundation\Http\Kernel {
    protected $middleware = [
        Foundation\Http\Middleware\TrimStrings::class,
        Foundation\Http\Middleware\ConvertEmptyStringsToNull::class,
    ];
    protected $middlewareGroups = [
        'web' => [\Illuminate\Session\Middleware\StartSession::class, Foundation\Http\Middleware\VerifyCsrfToken::class],
    ];
    protected $routeMiddleware = ['auth' => \Illuminate\Auth\Middleware\Authenticate::class];
});
$app->afterBootstrapping(Foundation\Bootstrap\LoadConfiguration::class, fn () => config([
    'auth' => ['defaults' => ['guard' => 'web'], 'guards' => ['web' => ['driver' => 'header']]],
    'cache' => ['default' => 'array', 'stores' => ['array' => ['driver' => 'array']]],
    'logging' => ['default' => 'errors', 'channels' => ['errors' => ['driver' => 'errorlog']]],
    'session' => ['driver' => 'array', 'lifetime' => 1, 'lottery' => [0, 1], 'cookie' => 'session', 'path' => '/', 'domain' => null, 'secure' => false, 'expire_on_close' => true, 'encrypt' => false],
    'view' => ['paths' => [], 'compiled' => base_path('bootstrap/cache')],
]));
$app->booted(function () {
    // In place of a login, a header names the user.
    Auth::viaRequest('header', fn ($request) => $request->hasHeader('X-User') ? new GenericUser(['id' => $request->header('X-User')]) : null);
    Route::middleware('web')->group(base_path('routes/web.php'));
    Route::put('/rooms/{code}', function (string $code) {
        Models\Room::where('code', $code)->firstOrFail()->rename(json_decode(request()->getContent())->name);
    });
    Route::post('/without-transaction', $record = fn () => Relay::record('room:OUTSIDE', 'renamed', ['name' => 'outside']));
    Route::post('/after-commit', fn () => \DB::transaction(fn () => \DB::afterCommit($record)));
});

return $app;
