extends Control
## The dice game of the manual's tutorial, played against the same backend as in the browser.

## The backend's address.
@export var server := "http://127.0.0.1:8000"

var _player := ""
var _scores := {}
var _room: RelaySubscription

@onready var _relay: RelayClient = $Relay
@onready var _login: Control = %Login
@onready var _name: LineEdit = %Name
@onready var _game: Control = %Game
@onready var _list: ItemList = %Scores
@onready var _news: Label = %News
@onready var _status: Label = %Status


func _ready() -> void:
	_name.grab_focus()


func _join() -> void:
	_player = _name.text.strip_edges().to_lower()
	if RegEx.create_from_string("^[a-z0-9-]{1,40}$").search(_player) == null:
		_status.text = "Use only a-z, 0-9 and hyphens in your name."
		return
	_login.hide()
	_game.show()
	_status.text = "Connecting…"

	_relay.url = "ws" + server.trim_prefix("http") + "/ws"
	_relay.get_token = _fetch_token
	_relay.subscribe("live:lobby").published.connect(_apply)
	_room = _relay.subscribe("room:lobby")
	_room.subscribed.connect(_on_room_subscribed)
	_room.published.connect(_apply)
	_room.unsubscribed.connect(_on_room_unsubscribed)
	_relay.open()


func _fetch_token() -> String:
	var request := HTTPRequest.new()
	request.timeout = 10.0
	_relay.add_child(request)
	var address := "%s/rooms/lobby/players/%s" % [server, _player]
	var token := ""
	if request.request(address, [], HTTPClient.METHOD_POST) == OK:
		var response: Array = await request.request_completed
		if response[0] == HTTPRequest.RESULT_SUCCESS and response[1] == HTTPClient.RESPONSE_OK:
			var body: PackedByteArray = response[3]
			token = JSON.parse_string(body.get_string_from_utf8()).token
	request.queue_free()
	return token


func _play(move: String) -> void:
	var reply := await _room.publish({"move": move})
	if not reply.ok:
		_news.text = reply.message


func _apply(type: String, data: Variant) -> void:
	match type:
		"joined":
			_scores[data.player] = 0
		"rolled":
			_scores[data.player] = data.score
			_news.text = "%s rolled %d" % [data.player, data.points]
		"cheered":
			_news.text = "%s cheered" % data.player
	_show_scores()


func _show_scores() -> void:
	_list.clear()
	for player: String in _scores:
		_list.add_item("%s: %d" % [player, _scores[player]], null, false)


func _on_room_subscribed(recovered: bool, state: Variant) -> void:
	if not recovered:
		_scores = state
	_status.text = "Playing as %s" % _player
	_show_scores()


func _on_room_unsubscribed(code: int, reason: String) -> void:
	if code != 0:
		_relay.close()
		_status.text = "You are out of the room: %s" % reason


func _on_relay_reconnecting(_code: int, _reason: String) -> void:
	_status.text = "Can't reach %s. Trying again…" % server


func _on_relay_closed(_code: int, reason: String) -> void:
	_game.hide()
	_login.show()
	_status.text = "Disconnected: %s" % reason
