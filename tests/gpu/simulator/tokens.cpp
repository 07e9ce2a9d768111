#include "tokens.h"

static bool is_in_word(char letter) { return isalnum(letter) || (letter && strchr("_$%.-", letter)); }

// An instruction such as "ld.global.f32" is one token, but the directives ".ptr.align" are two.
static const char *end_of_token(const char *start) {
    const char *end = start + 1;
    if (!is_in_word(*start)) return end;
    while (is_in_word(*end) && !(*start == '.' && *end == '.'))
        end++;
    return end;
}

Tokens::Tokens(const string &ptx) {
    int line = 1;
    const char *next = ptx.c_str();
    while (*next) {
        if (*next == '\n') line++;
        if (isspace(*next) || *next == ',') {
            next++;
        } else if (next[0] == '/' && next[1] == '/') {
            next += strcspn(next, "\n");
        } else {
            const char *end = end_of_token(next);
            texts.emplace_back(next, end);
            lines.push_back(line);
            next = end;
        }
    }
}

bool Tokens::accept(const char *text) {
    if (peek() != text) return false;
    position++;
    return true;
}

u64 Tokens::take_number() {
    const char *text = take().c_str();
    const bool is_floating = text[0] == '0' && text[1] && strchr("fFdD", text[1]); // its bits, as in 0f3F800000
    if (is_floating) return strtoull(text + 2, nullptr, 16);
    return strtoull(text, nullptr, 0);
}

void Tokens::skip_past(const char *text) {
    while (!accept(text))
        position++;
}

void Tokens::skip_attributes() {
    while (peek()[0] == '.' || isdigit(peek()[0]))
        position++;
}
