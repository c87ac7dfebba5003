import './coverage.test';
import './sorting.test';
import './work.test';
