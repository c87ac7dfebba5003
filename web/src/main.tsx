import { render } from 'preact';
import { App } from './shell/app';
import './styles/tokens.css';
import './styles/base.css';
import './styles/controls.css';
import './styles/content.css';
import './styles/shell.css';
import './styles/figures.css';
import './styles/phone.css';

const root = document.getElementById('app');
if (root) render(<App />, root);
