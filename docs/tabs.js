// Turns consecutive blocks in Rust, Python and TypeScript into tabs, which remember the reader's language.

(() => {
  const NAMES = { rust: "Rust", python: "Python", typescript: "TypeScript" };
  const STORAGE_KEY = "tidings-language";

  const languageOf = (block) =>
    Object.keys(NAMES).find((it) => block?.matches(`pre:has(code.language-${it})`));

  /** The runs of adjacent blocks in different languages, each as a map from language to block. */
  function findExamples() {
    const examples = [];
    for (const block of document.querySelectorAll("main > pre")) {
      const language = languageOf(block);
      if (!language) continue;
      const last = examples.at(-1);
      const follows = last && [...last.values()].includes(block.previousElementSibling);
      if (follows && !last.has(language)) last.set(language, block);
      else examples.push(new Map([[language, block]]));
    }
    return examples.filter((blocks) => blocks.size > 1);
  }

  /** Puts tabs above the blocks, and returns the function that shows a language. */
  function addTabs(blocks, index) {
    const list = Object.assign(document.createElement("div"), {
      className: "tabs",
      role: "tablist",
    });
    list.ariaLabel = "Language";
    const tabs = new Map();
    for (const [language, block] of blocks) {
      const tab = Object.assign(document.createElement("button"), { role: "tab" });
      Object.assign(block, { id: `example-${index}-${language}`, role: "tabpanel" });
      tab.textContent = block.ariaLabel = NAMES[language];
      tab.setAttribute("aria-controls", block.id);
      tab.addEventListener("click", () => choose(language, tab));
      tabs.set(language, list.appendChild(tab));
    }
    list.addEventListener("keydown", (event) => {
      const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
      if (!step) return;
      // mdBook would turn the page.
      event.stopPropagation();
      const all = [...tabs.values()];
      const next = all.at((all.indexOf(event.target) + step) % all.length);
      next.focus();
      next.click();
    });
    const [[firstLanguage, firstBlock]] = blocks;
    firstBlock.before(list);
    return (wanted) => {
      const shown = blocks.has(wanted) ? wanted : firstLanguage;
      for (const [language, tab] of tabs) {
        tab.ariaSelected = String(language === shown);
        tab.tabIndex = language === shown ? 0 : -1;
        blocks.get(language).hidden = language !== shown;
      }
    };
  }

  function choose(language, tab) {
    // The examples above change their height, but the tab must stay under the pointer.
    const top = tab.getBoundingClientRect().top;
    for (const show of examples) show(language);
    window.scrollBy(0, tab.getBoundingClientRect().top - top);
    remember(language);
  }

  /** Stores the language if one is given, and returns the stored one. A browser may refuse both. */
  function remember(language) {
    try {
      if (language) localStorage.setItem(STORAGE_KEY, language);
      return localStorage.getItem(STORAGE_KEY);
    } catch {
      return language;
    }
  }

  const examples = findExamples().map(addTabs);
  // A reader who opens the start page of a language has chosen that language.
  const language = remember(/\/start\/(rust|python|typescript)\b/.exec(location.pathname)?.[1]);
  for (const show of examples) show(language);
})();
