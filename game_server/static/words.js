// User interface text in English and Korean.

const EN = {
  title: "Who pays for the coffee?", title1: "Who pays for", title2: "the coffee?",
  lead: "Play two quick games with your friends, then spin a wheel to see who pays. The better you play, the smaller your slice of the wheel.",
  step1: "Everyone joins on their phone", step2: "Two quick games change your odds", step3: "The wheel picks who pays",
  name: "Your name (up to {0} characters)", namehint: "a nickname", create: "Create a room", join: "Join", code: "Room code", or: "or", orNew: "Create my own room", orJoin: "Join with a code",
  arriving: "Joining your room …", elsewhere: "Go to another room", sureArriving: "The game goes on without you, and you may still have to pay. To return to your seat, join room {0} again in this browser.",
  invited: "You’re invited to room", needCode: "Enter the room’s code, or paste its link.", badCode: "A room code has four letters or digits, like X7LN. Check it and try again.", brokenLink: "That link has no valid room code. Enter the code below, or ask for a new link.",
  open: "connected", closed: "reconnecting …", connecting: "connecting …", joining: "joining …", stalled: "server problem", stopped: "disconnected",
  closedLong: "No connection, so nothing you do gets through. Reconnecting …", stalledLong: "The server is temporarily unavailable. Please wait.",
  pausedLong: "Server problem. The game is paused and will resume automatically.", resuming: "The game resumes in {0} s", paused: "Paused", racePaused: "Paused", raceOffline: "No connection",
  hasLeft: "{0} has left the game.", isGone: "{0} is no longer in the room.", isAway: "{0} is away.", isHost: "{0} is now the host.", youHost: "You’re now the host.",
  stoppedLong: "You’ve been disconnected. Reload the page to return to your seat.",
  lobby: "Room", table: "Players", share: "Invite friends with this code or a link", copy: "Send link", copied: "Link copied", qr: "QR code for joining this room", you: "you", host: "host", away: "away", left: "left", free: "open seat",
  ready: "I’m ready", notReady: "Wait, I’m not ready", isReady: "Ready", isNotReady: "not ready", start: "Start", waitHost: "You’re ready. The host can start once everyone else is.", waitStart: "Everyone is ready. Waiting for the host to start.", hostAway: "The host, {0}, is away. If they aren’t back soon, someone else becomes the host.", waitReady: "Waiting for everyone to get ready.", pressReady: "Press the button when you’re ready to play.", allReady: "Everyone is ready!", someAway: "You can start. Players who are away stay in the game unless you remove them.", needTwo: "You need at least two players. Show your friends the code.",
  settings: "House rules", rounds: "Games before the wheel", weight: "How much games affect the odds", games: "Games to play", cards: "Cards", racing: "Race", kick: "Remove", makeHost: "Make host", manage: "{0}: make host or remove", leave: "Leave the room", sure: "Leave this room?", switchRoom: "Leave room {0} for room {1}?", sureLobby: "You’ll give up your seat.", sureGame: "The game has started, so you can’t rejoin. Your name stays on the wheel, so you may still have to pay.", stay: "Stay", yes: "Leave",
  round: "Round {0} of {1}", pick: "Pick a card!", picked: "Card picked. Waiting for the others.", revealed: "Here’s what the cards were.", cardRule1: "+ and − cards add up", cardRule2: "× cards multiply the total", cardRule3: "highest score wins", face: "face down", total: "{0} points",
  watch: "You’re watching", getSet: "Get ready", go: "Tap as fast as you can!", tap: "TAP", tapHint: "Tap, or press Space or Enter", finished: "Finished in {0} s", waitRacers: "Waiting for the others to finish", waitAway: "Waiting up to {0} s for players who are away", raceRule1: "tap to slide your cup", raceRule2: "stop and it slows down", raceRule3: "first to the finish wins",
  scoreboard: "Scores", result: "Game {0} · {1}", best: "{0} wins", bestTie: "It’s a tie", unfinished: "did not finish", noWinner: "Nobody finished", byDistance: "Those who didn’t finish are ranked by how close they came.", place: "Place", score: "Score", chance: "Chance of paying", toWheel: "Show the wheel", nextGame: "Next: {0}", spin: "Spin the wheel",
  wheel: "The odds so far", wheelNow: "Who pays?", wheelLead: "The bigger your slice, the more likely you are to pay.", wheelHost: "Waiting for {0} to spin the wheel", wheelAway: "{0} is away, so the wheel will spin by itself.", spinning: "Round and round …", pays: "{0} pays for the coffee!", youPay: "You pay for the coffee!",
  free1: "Your coffee is free!", pay1: "Thanks for the coffee!", unlucky: "The chance was only {0}. Bad luck!", lucky: "The chance was {0}, so it’s no surprise.", even: "The chance was {0}, about average.",
  bill: "The bill", coffees: "{0} × coffee", paidBy: "paid by", won: "{0} won", odds: "odds", again: "New room", recorded: "Result saved", writing: "Saving the result", empty: "Everyone has left.", expired: "This room has expired.", nobody: "Nobody pays.",
  waiting: "Your room has been created. It will open as soon as the server is back.", kicked: "The host removed you from the room.", awayTooLong: "Your seat expired because you were away too long.", noSeat: "You no longer have a seat in that room.", over: "That room has closed.", leftRoom: "You left the room.", leftGame: "You left the game. Open the room’s link after it ends to see who pays.", roomLost: "Sorry, a server failure has closed that room. Create a new room to play again.",
  forgotten: "Sorry, a server failure has removed you from the room. You can join it again.", wasForgotten: "A server failure has removed {0} from the room.", undone: "Sorry, a server failure has undone the latest moves.",
  stickers: "scared?|haha|nice!|oh no|latte!", say: "Say something",
  seconds: "{0} s", unavailable: "The server is temporarily unavailable. Try again in a moment.", uncertain: "That may not have gone through. Check before you try again.", database: "Rooms can’t be created right now. Try again soon.",
  no_room: "There’s no room with that code.", name_invalid: "Your name must have 1 to 10 visible characters.", name_taken: "Someone in the room already has that name.", room_full: "The room is full.", already_started: "That game has already started.", room_over: "That room has closed.", too_few_players: "You need at least two players.", not_ready: "Not everyone is ready yet.", card_taken: "Someone else got that card. Pick another!", already_picked: "You’ve already picked a card.", too_late: "Too late!", too_early: "Too early!", rate: "Slow down a little.", version: "The game has been updated. Reload the page.", lost: "No connection. Try again in a moment.", other: "Something went wrong.",
};
const KO = {
  title: "오늘 커피는 누가 살까?", title1: "오늘 커피는", title2: "누가 살까?",
  lead: "같이 앉은 사람들과 짧은 게임 두 판. 잘할수록 룰렛에서 내 칸이 작아집니다.",
  step1: "각자 휴대폰으로 입장", step2: "게임 두 판으로 확률이 바뀌고", step3: "룰렛이 한 명을 고릅니다",
  name: "이름 ({0}자까지)", namehint: "친구들이 부르는 이름", create: "방 만들기", join: "입장", code: "방 코드", or: "또는", orNew: "새로 방 만들기", orJoin: "코드로 입장",
  arriving: "자리로 돌아가는 중…", elsewhere: "다른 방으로 가기", sureArriving: "게임은 계속되고, 커피를 살 수도 있습니다. 자리로 돌아오려면 이 브라우저에서 {0} 방에 다시 입장하세요.",
  invited: "초대받은 방", needCode: "방 코드를 입력하거나 링크를 붙여 넣으세요.", badCode: "방 코드는 X7LN처럼 영문과 숫자 네 글자입니다. 다시 확인해 주세요.", brokenLink: "링크에 올바른 방 코드가 없습니다. 아래에 코드를 입력하거나 링크를 다시 받으세요.",
  open: "연결됨", closed: "다시 연결 중…", connecting: "연결 중…", joining: "입장 중…", stalled: "서버 응답 없음", stopped: "연결 끊김",
  closedLong: "연결이 끊겨 입력이 전달되지 않습니다. 다시 연결하는 중…", stalledLong: "서버에 문제가 있습니다. 잠시 기다려 주세요.",
  pausedLong: "서버 문제로 게임이 일시 정지되었습니다. 자동으로 이어집니다.", resuming: "{0}초 후 게임이 이어집니다", paused: "일시 정지", racePaused: "잠시 기다리는 중", raceOffline: "연결 없음",
  hasLeft: "{0} 님이 게임에서 나갔습니다.", isGone: "{0} 님은 이제 방에 없습니다.", isAway: "{0} 님이 자리를 비웠습니다.", isHost: "이제 {0} 님이 방장입니다.", youHost: "이제 내가 방장입니다.",
  stoppedLong: "이 페이지에서는 계속할 수 없습니다. 자리로 돌아가려면 새로 고침해 주세요.",
  lobby: "방", table: "함께하는 사람", share: "찍거나, 입력하거나, 링크로 초대하세요", copy: "링크 보내기", copied: "링크를 복사했습니다", qr: "이 방의 링크 QR 코드", you: "나", host: "방장", away: "자리 비움", left: "나감", free: "빈자리",
  ready: "준비 완료", notReady: "잠깐만요", isReady: "준비", isNotReady: "대기", start: "시작", waitHost: "모두 준비되면 방장이 시작합니다.", waitStart: "모두 준비됐습니다. 방장이 시작하기를 기다리는 중.", hostAway: "방장 {0} 님이 자리를 비웠습니다. 곧 돌아오지 않으면 다른 사람이 방장이 됩니다.", waitReady: "모두 준비될 때까지 기다리는 중.", pressReady: "준비되면 알려 주세요.", allReady: "모두 준비됐습니다!", someAway: "시작할 수 있습니다. 자리를 비운 사람도 내보내지 않으면 게임에 참여합니다.", needTwo: "두 명 이상이 필요합니다. 친구에게 코드를 보여 주세요.",
  settings: "게임 규칙", rounds: "룰렛 전 게임 수", weight: "게임 결과의 비중", games: "게임 종류", cards: "카드", racing: "레이스", kick: "내보내기", makeHost: "방장 넘기기", manage: "{0}: 방장 넘기기 또는 내보내기", leave: "방 나가기", sure: "정말 나갈까요?", switchRoom: "{0} 방에서 나가 {1} 방으로 갈까요?", sureLobby: "자리가 비워집니다.", sureGame: "게임이 시작되어 다시 들어올 수 없습니다. 이름은 룰렛에 남아 커피를 살 수도 있습니다.", stay: "계속하기", yes: "나가기",
  round: "{1}라운드 중 {0}", pick: "카드를 고르세요!", picked: "골랐습니다. 다른 사람을 기다리는 중.", revealed: "카드를 모두 펼쳤습니다.", cardRule1: "+ − 는 더하고", cardRule2: "× 는 합에 곱하고", cardRule3: "점수가 높으면 승리", face: "뒷면", total: "{0}점",
  watch: "관전 중", getSet: "준비하세요", go: "최대한 빨리 누르세요!", tap: "탭!", tapHint: "손가락, 스페이스, 엔터", finished: "{0}초 만에 도착", waitRacers: "다른 사람이 도착하기를 기다리는 중", waitAway: "자리를 비운 사람을 최대 {0}초 기다립니다", raceRule1: "누르면 컵이 달리고", raceRule2: "멈추면 느려지고", raceRule3: "먼저 도착하면 승리",
  scoreboard: "점수판", result: "게임 {0} · {1}", best: "{0} 님이 선두", bestTie: "공동 선두", unfinished: "완주하지 못함", noWinner: "도착한 사람이 없습니다", byDistance: "완주하지 못한 사람은 결승선에 가까운 순서입니다.", place: "순위", score: "점수", chance: "당첨 확률", toWheel: "룰렛으로", nextGame: "다음: {0}", spin: "룰렛 돌리기",
  wheel: "나의 커피값 확률", wheelNow: "누가 살까?", wheelLead: "칸의 크기가 곧 커피를 살 확률입니다.", wheelHost: "{0} 님이 룰렛을 돌립니다", wheelAway: "{0} 님이 자리를 비워 룰렛이 자동으로 돌아갑니다.", spinning: "돌고 돌아…", pays: "{0} 님이 커피를 삽니다!", youPay: "당신이 커피를 삽니다!",
  free1: "오늘 커피는 공짜입니다. 맛있게 드세요.", pay1: "잘 마시겠습니다!", unlucky: "겨우 {0}였는데. 운이 없었네요.", lucky: "{0}면 그럴 만했죠.", even: "{0}, 공평한 결과입니다.",
  bill: "계산서", coffees: "커피 × {0}", paidBy: "계산", won: "{0} 님 승리", odds: "확률", again: "새 방", recorded: "기록됨", writing: "기록하는 중", empty: "모두 나갔습니다.", expired: "방의 한 시간이 끝났습니다.", nobody: "아무도 사지 않습니다.",
  waiting: "방을 만들었습니다. 서버가 돌아오면 바로 열립니다.", kicked: "방장이 내보냈습니다.", awayTooLong: "너무 오래 자리를 비워 자리가 만료되었습니다.", noSeat: "그 방에는 더 이상 내 자리가 없습니다.", over: "방이 닫혔습니다.", leftRoom: "방에서 나왔습니다.", leftGame: "게임에서 나왔습니다. 게임이 끝난 뒤 방 링크를 열면 누가 사는지 볼 수 있습니다.", roomLost: "죄송합니다. 서버 장애로 방이 닫혔습니다. 새 방을 만들어 다시 시작하세요.",
  forgotten: "죄송합니다. 서버 장애로 방에서 나가졌습니다. 다시 입장할 수 있습니다.", wasForgotten: "서버 장애로 {0} 님이 방에서 나가졌습니다.", undone: "죄송합니다. 서버 장애로 최근 진행이 취소되었습니다.",
  stickers: "쫄?|ㅋㅋㅋ|굿!|헐|라떼요", say: "한마디",
  seconds: "{0}초", unavailable: "서버를 기다리는 중입니다. 잠시 후 다시 시도하세요.", uncertain: "처리되었는지 알 수 없습니다. 확인하고 다시 시도하세요.", database: "지금은 방을 만들 수 없습니다. 곧 다시 시도하세요.",
  no_room: "그런 코드의 방이 없습니다.", name_invalid: "이름은 1~10자입니다.", name_taken: "이미 있는 이름입니다.", room_full: "방이 꽉 찼습니다.", already_started: "이미 시작한 게임입니다.", room_over: "방이 닫혔습니다.", too_few_players: "두 명 이상이 필요합니다.", not_ready: "아직 준비되지 않은 사람이 있습니다.", card_taken: "누가 더 빨랐습니다. 다른 카드를 고르세요!", already_picked: "이미 카드를 골랐습니다.", too_late: "늦었습니다!", too_early: "아직입니다!", rate: "조금만 천천히.", version: "게임이 바뀌었습니다. 페이지를 새로 여세요.", lost: "연결이 없습니다. 잠시 후 다시 시도하세요.", other: "되지 않았습니다.",
};

const table = navigator.language.toLowerCase().startsWith("ko") ? KO : EN;
document.documentElement.lang = table === KO ? "ko" : "en";
document.title = `ZZOL · ${table.title}`;

/** Translate `key`, replacing `{0}`, `{1}` and so on with `values`. */
export function say(key, ...values) {
  return (table[key] ?? EN[key] ?? key).replace(/\{(\d)\}/g, (_, index) => values[index]);
}

/** Translate `key` into a list of child nodes, with `node` in place of `{0}`. */
export function sayAround(key, node) {
  const [before, after] = say(key, "\u0000").split("\u0000");
  return [before, node, after];
}

/** Return the message to show a player for an error name. */
export function sayError(code) { return table[code] ?? EN[code] ?? say("other"); }
