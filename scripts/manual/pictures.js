// Draws the page's `mermaid` blocks, in the colours of the reader's theme. Without scripts they stay as text.
"use strict";

(() => {
  /** @type {{initialize(settings: object): void, render(id: string, text: string): Promise<{svg: string}>}} */
  const mermaid = Reflect.get(window, "mermaid");
  const pictures = [...document.querySelectorAll("code.language-mermaid")].map((code) => {
    const frame = document.createElement("div");
    frame.className = "picture";
    return { frame, block: code.parentElement, text: code.textContent ?? "" };
  });
  let drawnTheme = "";
  let drawnCount = 0;

  async function draw() {
    const isDark = ["ayu", "coal", "navy"].some((name) => document.documentElement.classList.contains(name));
    const theme = isDark ? "dark" : "neutral";
    if (theme === drawnTheme) return;
    drawnTheme = theme;
    mermaid.initialize({ startOnLoad: false, theme, flowchart: { wrappingWidth: 400 } });
    for (const { frame, block, text } of pictures) {
      frame.innerHTML = (await mermaid.render(`picture-${drawnCount++}`, text)).svg;
      block?.replaceWith(frame);
    }
  }

  // A picture is higher than its text, so the heading that the address names has moved.
  draw().then(() => document.getElementById(location.hash.slice(1))?.scrollIntoView());
  new MutationObserver(draw).observe(document.documentElement, { attributeFilter: ["class"] });
})();
