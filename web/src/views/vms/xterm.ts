import { FitAddon } from '@xterm/addon-fit';
import { Terminal } from '@xterm/xterm';
import '@xterm/xterm/css/xterm.css';

const nonce = document.querySelector<HTMLMetaElement>('meta[name=csp-nonce]')?.content ?? '';
const createElement = document.createElement.bind(document);

// xterm.js has no support for a content security policy. It creates <style> elements, which need the nonce, and sets
// the `style` attribute of spans for 24-bit colours, which is allowed only through the CSS object model.
document.createElement = (tag: string, options?: ElementCreationOptions) => {
  const element = createElement(tag, options);
  if (tag === 'style') element.nonce = nonce;
  if (tag === 'span') element.setAttribute = setAttribute;
  return element;
};

function setAttribute(this: HTMLElement, name: string, value: string): void {
  if (name === 'style') this.style.cssText = value;
  else Element.prototype.setAttribute.call(this, name, value);
}

/** Opens a terminal that fills `element` and has the focus. */
export function openTerminal(element: HTMLElement): { terminal: Terminal; dispose: () => void } {
  const terminal = new Terminal({
    fontFamily: getComputedStyle(element).getPropertyValue('--mono'),
    fontSize: 13,
    lineHeight: 1.2,
    scrollback: 5000,
    convertEol: true,
    theme: { background: '#0b0c10', foreground: '#dfe1e8', cursor: '#94a6ff', selectionBackground: '#4760e066' },
    // A guest must not be able to open links.
    linkHandler: { activate: () => undefined },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(element);
  // The terminal takes the Tab key, so the keyboard needs another way out.
  terminal.attachCustomKeyEventHandler((event) => {
    if (!event.ctrlKey || event.key !== ']') return true;
    element.closest('section')?.querySelector('select')?.focus();
    return false;
  });
  const resizing = new ResizeObserver(() => fit.fit());
  resizing.observe(element);
  terminal.focus();
  return {
    terminal,
    dispose() {
      resizing.disconnect();
      terminal.dispose();
    },
  };
}
