// PTX text as a sequence of words and punctuation, without commas and comments.
#pragma once
#include "common.h"

class Tokens {
  public:
    size_t position = 0;

    explicit Tokens(const string &ptx);

    bool at_end() const { return position >= texts.size(); }

    int line() const { return lines.at(position); }

    const string &peek(int ahead = 0) const { return texts.at(position + ahead); }

    const string &take() { return texts.at(position++); }

    bool accept(const char *text); // takes the next token if it is this one
    u64 take_number();
    void skip_past(const char *text);
    void skip_attributes(); // such as ".align 4 .b8"

  private:
    vector<string> texts;
    vector<int> lines;
};
