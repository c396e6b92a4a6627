// zzol_relay: keeps a page's events exact through restarts, errors of proxies, Back and Forward. See docs/clients/http.md.
(() => {
  "use strict";
  // A page that htmx has swapped in may load this again.
  if (window.ZzolEventSource) return;

  const NOTICES = ["zzol:subscribed", "zzol:reload", "zzol:expired", "zzol:refused"];
  /** Milliseconds that a hub may take for the beginning of its response. */
  const MAX_SILENCE_AT_FIRST = 30000;

  /** Milliseconds before the next try: about 1, 2, 4, 8 and then 15 s. Random, so that not all pages come at once. */
  function pause(failures) {
    return Math.min(1000 * 2 ** failures, 15000) * (0.5 + Math.random());
  }

  /** An EventSource that resumes from its last event even where the browser's own gives up. */
  class ZzolEventSource extends EventTarget {
    onmessage = null;
    #url;
    #getToken;
    #withCredentials;
    #token = null;
    #lastEventId = "";
    #types = new Set(["message", ...NOTICES]);
    #source = null;
    #timer;
    #failures = 0;
    #watch;
    /** By Date.now(), which goes on while a phone sleeps. */
    #heardAt = 0;
    /** Milliseconds after which the connection counts as dead. */
    #maxSilence = Infinity;
    #hasHadPing = false;
    /** How many open connections in a row were given up before their second ping. */
    #silences = 0;
    /** Rises with each stop, so that a token which arrives after one opens nothing. */
    #turn = 0;
    #lifetime = new AbortController();

    constructor(url, { getToken, withCredentials = false } = {}) {
      super();
      this.#url = new URL(url, document.baseURI);
      this.#getToken = getToken;
      this.#withCredentials = withCredentials;
      super.addEventListener("message", (event) => this.onmessage?.(event));
      // A page in the back/forward cache would keep one of the browser's six connections, and stay in presence.
      const { signal } = this.#lifetime;
      window.addEventListener("pagehide", () => this.#stop(), { signal });
      window.addEventListener("pageshow", (event) => event.persisted && this.#open(), { signal });
      // The timers of a hidden page may stand still.
      document.addEventListener("visibilitychange", () => this.#checkLine(), { signal });
      this.#open();
    }

    addEventListener(type, listener, options) {
      super.addEventListener(type, listener, options);
      if (this.#types.has(type)) return;
      this.#types.add(type);
      this.#source?.addEventListener(type, this.#pass);
    }

    close() {
      this.#lifetime.abort();
      this.#stop();
    }

    #stop() {
      this.#turn += 1;
      clearTimeout(this.#timer);
      clearInterval(this.#watch);
      this.#source?.close();
      this.#source = null;
    }

    #openLater() {
      this.#stop();
      this.#timer = setTimeout(() => this.#open(), pause(this.#failures));
      this.#failures += 1;
    }

    async #open() {
      this.#stop();
      if (this.#getToken && this.#token === null) {
        const turn = this.#turn;
        const token = await this.#askForToken();
        if (turn !== this.#turn) return;
        if (token === null) return this.#openLater();
        this.#token = token;
      }
      const url = new URL(this.#url);
      if (this.#token) url.searchParams.set("token", this.#token);
      if (this.#lastEventId) url.searchParams.set("lastEventId", this.#lastEventId);
      url.searchParams.set("zzol-ping", "1");
      const source = new EventSource(url, { withCredentials: this.#withCredentials });
      this.#source = source;
      for (const type of this.#types) source.addEventListener(type, this.#pass);
      source.addEventListener("error", () => this.#onError());
      source.addEventListener("zzol:ping", (event) => this.#onPing(event));
      this.#expectAnswer();
      this.#watch = setInterval(() => this.#checkLine(), 1000);
    }

    #expectAnswer() {
      this.#heardAt = Date.now();
      this.#maxSilence = MAX_SILENCE_AT_FIRST;
      this.#hasHadPing = false;
    }

    #onError() {
      // The browser gives up after any status but 200, such as the 502 of a proxy. Otherwise it tries again.
      if (this.#source?.readyState === EventSource.CLOSED) this.#openLater();
      else this.#expectAnswer();
    }

    #onPing(event) {
      if (this.#hasHadPing) this.#silences = 0;
      this.#hasHadPing = true;
      this.#heardAt = Date.now();
      this.#maxSilence = 1000 * JSON.parse(event.data).max_silence;
    }

    /** Finds the two ends for which a browser reports no error. */
    #checkLine() {
      if (!this.#source) return;
      // Firefox does this at a link to a download, and a phone may do it to a hidden page.
      const isClosed = this.#source.readyState === EventSource.CLOSED;
      // A large snapshot on a slow link looks like silence too. So each retry gets twice the time, up to 16 times.
      // Not a try without an answer: the browser may first use up several idle connections that have died too.
      const hasAnswer = this.#source.readyState === EventSource.OPEN;
      const patience = this.#maxSilence * (hasAnswer ? 2 ** Math.min(this.#silences, 4) : 1);
      const isSilent = Date.now() - this.#heardAt > patience;
      if (!isClosed && !isSilent) return;
      if (isSilent && hasAnswer) this.#silences += 1;
      this.#openLater();
      this.dispatchEvent(new Event("error"));
    }

    async #askForToken() {
      try {
        return (await this.#getToken()) ?? "";
      } catch (error) {
        console.warn("zzol_relay: getToken has failed, and is called again", error);
        return null;
      }
    }

    #pass = (event) => {
      const { type, data, lastEventId, origin } = event;
      if (!(event instanceof MessageEvent)) {
        this.dispatchEvent(new Event(type));
        return;
      }
      this.#heardAt = Date.now();
      // A hub that sends pings begins with one. With any other hub, silence means nothing.
      if (!this.#hasHadPing) this.#maxSilence = Infinity;
      if (type === "zzol:expired" && this.#getToken) {
        this.#token = null;
        this.#openLater();
        return;
      }
      if (type === "zzol:expired" || type === "zzol:refused") this.close();
      if (type === "zzol:subscribed") this.#failures = 0;
      this.#lastEventId = lastEventId;
      this.dispatchEvent(new MessageEvent(type, { data, lastEventId, origin }));
    };
  }

  /** Insert HTML with htmx 2 or 4. Both do that before they return, so the order of the events holds. */
  function swap(target, html) {
    // Not hx-swap: in htmx 2, the links and forms within the target would inherit that.
    const style = target.getAttribute("zzol-swap") || "innerHTML";
    if (htmx.version.startsWith("2.")) {
      htmx.swap(target, html, { swapStyle: style }, { contextElement: target });
    } else {
      htmx.swap({ text: html, target, swap: style, sourceElement: target, transition: false });
    }
  }

  function typesOf(target) {
    return target.getAttribute("zzol-on").split(",").map((each) => each.trim());
  }

  /**
   * <zzol-events id src since>: its attribute `since` is always the position of the HTML within it.
   * So each copy of the element is exact too, such as the one that htmx keeps for the Back button.
   */
  class ZzolEvents extends HTMLElement {
    static observedAttributes = ["src", "since"];
    #source = null;
    #timer;
    #loading = null;
    #isNotingPosition = false;

    connectedCallback() {
      this.#startSoon();
    }

    disconnectedCallback() {
      this.#stop();
    }

    attributeChangedCallback(name, before, now) {
      // htmx 4 gives a new element the attributes of the old one for a moment, and morphing changes them in place.
      if (this.isConnected && before !== now && !this.#isNotingPosition) this.#startSoon();
    }

    #stop() {
      clearTimeout(this.#timer);
      this.#loading?.abort();
      this.#source?.close();
      this.#source = null;
    }

    #startSoon() {
      this.#stop();
      // The children are not parsed yet, and htmx may be loaded later in the page.
      const isReady = () => document.readyState === "complete" || (document.readyState !== "loading" && window.htmx);
      this.#timer = setTimeout(() => (isReady() ? this.#start() : this.#startSoon()), 20);
    }

    #start() {
      if (!this.id || !this.getAttribute("src")) throw new Error("<zzol-events> needs the attributes id and src");
      if (!window.htmx) throw new Error("<zzol-events> needs htmx as window.htmx");
      const url = new URL(this.getAttribute("src"), document.baseURI);
      url.searchParams.set("format", "html");
      if (this.hasAttribute("since")) url.searchParams.set("since", this.getAttribute("since"));
      this.#source = new ZzolEventSource(url, { withCredentials: true });
      for (const type of NOTICES) this.#source.addEventListener(type, this.#onNotice);
      this.#listenForTypes();
    }

    #targets() {
      return [...this.querySelectorAll("[zzol-on]")].filter((each) => each.closest("zzol-events") === this);
    }

    #listenForTypes() {
      for (const type of this.#targets().flatMap(typesOf)) this.#source?.addEventListener(type, this.#onEvent);
    }

    #onEvent = (event) => {
      this.#notePosition(event.lastEventId);
      for (const target of this.#targets()) {
        if (typesOf(target).includes(event.type)) swap(target, event.data);
      }
      // The new HTML may wait for further types.
      this.#listenForTypes();
    };

    #onNotice = (event) => {
      if (event.type === "zzol:subscribed") {
        this.#notePosition(event.lastEventId);
      } else if (event.type === "zzol:refused") {
        console.warn("zzol_relay: the hub has refused this page", event.data);
      } else {
        // No event is inserted from here on. The new element has the position of its own HTML, and a new token.
        this.#loadLater(0);
      }
      this.dispatchEvent(new CustomEvent(event.type, { bubbles: true, detail: JSON.parse(event.data) }));
    };

    #notePosition(position) {
      this.#isNotingPosition = true;
      this.setAttribute("since", position);
      this.#isNotingPosition = false;
    }

    #loadLater(failures) {
      this.#stop();
      this.#timer = setTimeout(() => this.#load(failures), pause(failures));
    }

    async #load(failures) {
      const loading = new AbortController();
      this.#loading = loading;
      this.#timer = setTimeout(() => this.#loadLater(failures + 1), 60000);
      try {
        const address = this.getAttribute("reload") || location.href;
        const response = await fetch(address, { cache: "no-store", signal: loading.signal });
        const page = new DOMParser().parseFromString(await response.text(), "text/html");
        const found = response.ok && page.getElementById(this.id);
        if (!found) throw new Error(`${address} has answered ${response.status}, without the element #${this.id}`);
        const fresh = document.importNode(found, true);
        this.replaceWith(fresh);
        htmx.process(fresh);
      } catch (error) {
        if (loading.signal.aborted) return;
        console.warn("zzol_relay: cannot load the element again, and keeps trying", error);
        this.#loadLater(failures + 1);
      }
    }
  }

  window.ZzolEventSource = ZzolEventSource;
  customElements.define("zzol-events", ZzolEvents);
})();
