// The search runs in a web worker, which browsers refuse for pages that are opened as files. A hidden frame stands in for it.
// With this file, the offline plugin loads no replacement from the internet.
if (location.protocol === "file:") {
  window.Worker = class extends EventTarget {
    constructor(url) {
      super();
      const frame = document.createElement("iframe");
      frame.hidden = true;
      document.body.append(frame);
      this.inner = frame.contentWindow;
      this.inner.postMessage = data => this.dispatchEvent(new MessageEvent("message", {data}));
      const script = this.inner.document.createElement("script");
      script.src = url;
      this.loaded = new Promise(resolve => script.onload = resolve);
      this.inner.document.body.append(script);
    }

    postMessage(data) {
      this.loaded.then(() => this.inner.dispatchEvent(new MessageEvent("message", {data})));
    }
  };
}
